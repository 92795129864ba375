from django.contrib.contenttypes.models import ContentType

try:
    from django.tasks import task
except ImportError:
    from django_tasks import task


@task
def noop(number):
    pass


@task
def query(number):
    ContentType.objects.filter(pk=number).exists()
