from django.apps import apps
from django.urls import include, path

urlpatterns = []
if apps.is_installed("django.contrib.admin"):
    from django.contrib import admin
    from django.contrib.staticfiles.urls import staticfiles_urlpatterns

    urlpatterns = [path("admin/", admin.site.urls), path("ops/jobs/", include("rowlock.django.urls"))]
    urlpatterns += staticfiles_urlpatterns()
