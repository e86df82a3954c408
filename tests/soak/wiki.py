"""A site with `auth.sso`, a visitor who logs in there, and clients that it must refuse."""

import http.client
import re
import ssl
import urllib.request
from contextlib import closing
from functools import partial
from http.cookiejar import CookieJar
from pathlib import Path
from urllib.error import HTTPError
from urllib.parse import urlencode

import source
from configs import LOGIN_LIFETIME, PROXIES, TOKEN
from login import LOGIN_URL
from programs import replace
from traffic import TIMEOUT_S, Admitted, Client, compare, connect

HOST = "wiki.test"
AUTH = 'auth.sso = ["group:ops"]'
RIGHT = "the right of the visitor"
TICKET = "__Host-mesh-ticket"

SITES = f"""
  {{ name = "login.test", path = "/.well-known/mesh", agent = "signer", target = "service:sso", open = true, login_url = "{LOGIN_URL}" }},
  {{ name = "{HOST}", agent = "web-*", target = "service:web", {AUTH} }},"""

WEB_CLIENT = """
sso.web_client_id = "mesh-web"
sso.web_client_secret_file = "secret"
"""


def publish(fleet):
    replace("signer/secret", "web-secret")
    fleet.rewrite("signer", "node.toml", LOGIN_LIFETIME, LOGIN_LIFETIME + WEB_CLIENT)
    source.change(fleet, "shared/sites.toml", "site = [", f"site = [{SITES}")


def log_in(person="bob", expected_status=200):
    """Submits the provider's two forms as a new browser, and returns its cookies for the site."""
    jar, tls = CookieJar(), ssl.create_default_context(cafile="web.pem")
    browser = urllib.request.build_opener(urllib.request.HTTPSHandler(context=tls), urllib.request.HTTPCookieProcessor(jar))
    browser.addheaders = [("Accept", "text/html"), ("Sec-Fetch-Dest", "document")]
    page = browser.open(f"https://{HOST}/small", timeout=TIMEOUT_S)
    for form in {"prompt": "login", "login": person, "password": person}, {"prompt": "consent"}:
        with page:
            action = re.search(rb'<form [^>]*action="([^"]+)"', page.read())
        if not action:
            raise RuntimeError(f"{page.url} has the status {page.status}, and no form")
        try:
            page = browser.open(action[1].decode(), urlencode(form).encode(), TIMEOUT_S)
        except HTTPError as refusal:
            page = refusal
    with page:
        if page.status != expected_status:
            raise RuntimeError(f"the login of {person} ends with {page.status} at {page.url}: {page.read()}")
    return {cookie.name: cookie.value for cookie in jar if cookie.domain == HOST}


def clients():
    """The tickets of these logins must last for the whole run."""
    tls = ssl.create_default_context(cafile="web.pem")
    member, outsider = log_in(), log_in("carol", 403)
    refused = {
        "without a login": {},
        "with a token and a name": {"X-Mesh-Token": TOKEN, "X-Forwarded-User": "sso-bob", "X-Forwarded-Groups": "ops"},
        "for another group": cookie_header(outsider),
        "with another browser's ticket": cookie_header(outsider | {TICKET: member[TICKET]}),
    }
    for proxy in PROXIES:
        yield Client(f"wiki at {proxy}", {proxy, RIGHT}, partial(read, tls, proxy, cookie_header(member)))
        for name, headers in refused.items():
            attempt = partial(expect_refusal, tls, proxy, headers)
            yield Client(f"wiki {name} at {proxy}", {proxy}, attempt, 2, expects_refusal=True)


def cookie_header(cookies):
    return {"Cookie": "; ".join(f"{name}={value}" for name, value in cookies.items())}


def get(tls, proxy, headers):
    with closing(http.client.HTTPConnection(HOST)) as connection:
        connection.sock = tls.wrap_socket(connect(proxy, 443), server_hostname=HOST)
        connection.request("GET", "/small", headers=headers)
        response = connection.getresponse()
        return response.status, response.read()


def read(tls, proxy, headers):
    status, content = get(tls, proxy, headers)
    if status != 200:
        raise OSError(f"{status} {content}")
    compare(content, Path("www/small").read_bytes())


def expect_refusal(tls, proxy, headers):
    status, content = get(tls, proxy, headers)
    if status < 300:
        raise Admitted(status)
    if status not in (401, 403):
        raise OSError(f"{status} {content}")
