"""The project of `bench.django_backends`."""
