"""The settings and the only page of a Django project: a form with the check of a login form."""

from django.http import HttpResponse, HttpResponseRedirect
from django.middleware.csrf import get_token
from django.urls import path

SECRET_KEY = "for a test"
ALLOWED_HOSTS = [".localhost"]
MIDDLEWARE = ["django.middleware.csrf.CsrfViewMiddleware"]
ROOT_URLCONF = "shop"


def form(request):
    if request.method == "POST":
        return HttpResponseRedirect(request.build_absolute_uri())
    return HttpResponse(get_token(request))


urlpatterns = [path("form", form)]
