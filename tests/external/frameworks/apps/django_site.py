"""The smallest Django project around the example's view."""

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.urls import path
from django_view import save

settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["127.0.0.1"])
urlpatterns = [path("documents/<int:document>/save", save)]
application = get_wsgi_application()
