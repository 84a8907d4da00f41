"""The command line. A request is `ARGUMENTS [<<< INPUT]`, or `file NAME CONTENT`."""

import ssl

from answers.front import Front


class Cli(Front):
    requests = "cli"
    # `queue receive` can get a requeued message again before it ends.
    random_fields = frozenset({"deliveries"})

    def ask(self, request):
        if not request.startswith("file "):
            return self.command(request)
        _, name, content = request.split(" ", 2)
        (self.directory / name).write_text(content.replace(r"\n", "\n"))
        return None, False


class OldCli(Cli):
    """The release's command line on both nodes, because clients are often upgraded last."""

    def start(self):
        self.cli = self.release.binary
        super().start()


class SecureCli(Cli):
    """`as USER ARGUMENTS` logs in with the file `password`. Other commands are the admin's."""

    requests = "secure-cli"
    options = ("--secure",)
    login = ("--certs-dir", "data/certs/users/admin")
    random_fields = frozenset({"password", "secret_access_key"})

    def command(self, request):
        login = " ".join(self.login)
        if request.startswith("as "):
            _, user, request = request.split(" ", 2)
            login = f"--tls-ca data/certs/ca.crt --user {user} --password-file password"
        arguments, separator, text = request.partition(" <<< ")
        return super().command(f"{arguments} {login}{separator}{text}")

    def scrape(self):
        certificates = self.node.data / "certs"
        context = ssl.create_default_context(cafile=certificates / "ca.crt")
        admin = certificates / "users/admin"
        context.load_cert_chain(admin / "client.crt", admin / "client.key")
        return super().scrape(context)
