"""The HTTP port. A request is `METHOD PATH [BODY]`."""

from answers.front import Front


class Http(Front):
    requests = "http"
    ask = Front.http
