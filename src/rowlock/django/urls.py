"""The dashboard: `path("jobs/", include("rowlock.django.urls"))`."""

from django.urls import path

from rowlock.django.views import dashboard

app_name = "rowlock"
urlpatterns = [path("", dashboard, name="dashboard"), path("<path:path>", dashboard, name="dashboard")]
