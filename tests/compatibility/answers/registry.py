"""The REST API of the schema registry. A request is `METHOD PATH [BODY]`."""

from answers.front import Front


class Registry(Front):
    requests = "registry"

    def ask(self, request):
        return self.http(request, self.node.schemas)
