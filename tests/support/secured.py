"""Throw-away servers that ask for passwords, and offer TLS with a certificate for `localhost`.

The user `app` may connect with or without TLS. The user `strict` also needs the client certificate, so a connection
that lost any TLS setting can't log in.
"""

import os
import secrets
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import sqlalchemy as sa
import trustme
from sqlalchemy.engine import URL

from support import own
from support.installed import skip_or_fail
from support.urls import plain, sync_url

PASSWORD = "S3CR3T@/:+x"


class Secured(own.OwnServer):
    tls = True
    names: tuple[str, ...] = ("localhost", "127.0.0.1")

    def install(self) -> None:
        super().install()
        authority = trustme.CA()
        server, client = (
            authority.issue_cert(*self.names),
            authority.issue_cert("strict", common_name="strict"),
        )
        self.ca = self._write("ca", authority.cert_pem)
        self.wrong_ca = self._write("wrong", trustme.CA().cert_pem)
        self.client_pem = self._write("client", client.private_key_and_cert_chain_pem)
        self.server_pem = self._write("server", server.private_key_and_cert_chain_pem)
        if self.user:
            for path in (self.ca, self.server_pem):
                os.chown(path, self.user.pw_uid, self.user.pw_gid)

    def _write(self, name: str, blob: trustme.Blob) -> str:
        path = self.folder / f"{name}.pem"
        path.write_bytes(blob.bytes())
        path.chmod(0o600)
        return str(path)

    def run(self, *statements: str) -> None:
        engine = sa.create_engine(sync_url(self.url), poolclass=sa.NullPool, isolation_level="AUTOCOMMIT")
        with engine.connect() as conn:
            for statement in statements:
                conn.execute(sa.text(statement))

    def new_url(self, user: str = "app") -> URL:
        """The URL of a new database."""
        name = f"db_{secrets.token_hex(4)}"
        self.run(f"CREATE DATABASE {name}")
        return self.url.set(username=user, password=PASSWORD, host="localhost", database=name)

    def with_options(self, url: URL, options: str) -> str:
        """The URL as a string. `options` can name the files {ca}, {wrong_ca} and {client_pem}."""
        return f"{plain(url)}?{options.format_map(vars(self))}".rstrip("?")

    def add_users(self) -> None:
        self.run("DELETE FROM mysql.user WHERE user = ''", "FLUSH PRIVILEGES")  # MariaDB's anonymous users match first
        for user, needs in (("app", "NONE"), ("strict", "X509")):
            self.run(f"CREATE USER {user} IDENTIFIED BY '{PASSWORD}' REQUIRE {needs}", f"GRANT ALL ON *.* TO {user}")

    def set_password(self, user: str, password: str) -> None:
        """On MySQL this also empties the login cache, as a restart does."""
        self.run(f"ALTER USER {user} IDENTIFIED BY '{password}'")

    def tls_options(self) -> list[str]:
        if self.tls:
            return [f"--ssl-ca={self.ca}", f"--ssl-cert={self.server_pem}", f"--ssl-key={self.server_pem}"]
        return ["--skip-ssl" if self.scheme == "mariadb" else "--tls-version="]

    def command(self) -> list[str]:
        return [*super().command(), *self.tls_options()]


class SecuredMariaDB(Secured, own.OwnMariaDB): ...


class SecuredMySQL(Secured, own.OwnMySQL): ...


class SecuredPostgres(Secured, own.OwnPostgres):
    names = ("localhost",)

    def install(self) -> None:
        super().install()
        (self.data / "pg_hba.conf").write_text(
            "host all postgres all trust\nhost all app all scram-sha-256\n"
            "hostssl all strict all scram-sha-256 clientcert=verify-full\n"
        )

    def add_users(self) -> None:
        for user in ("app", "strict"):
            self.run(f"CREATE USER {user} SUPERUSER PASSWORD '{PASSWORD}'")

    def set_password(self, user: str, password: str) -> None:
        self.run(f"ALTER USER {user} PASSWORD '{password}'")

    def tls_options(self) -> list[str]:
        files = [f"--ssl_ca_file={self.ca}", f"--ssl_cert_file={self.server_pem}", f"--ssl_key_file={self.server_pem}"]
        return [f"--ssl={self.tls}", "--password_encryption=scram-sha-256", *files]

    def _candidates(self) -> Iterator[Path]:
        return (path for path in super()._candidates() if "pginstall" not in path.parts)  # that build has no TLS


@cache
def _started(dialect: str) -> Secured:
    server = {"postgresql": SecuredPostgres, "mariadb": SecuredMariaDB, "mysql": SecuredMySQL}[dialect]()
    server.start()
    server.add_users()
    return server


def secured(dialect: str, *, tls: bool = True) -> Secured:
    """This process's server of that kind. If there is none, skip the test, or fail it under CI."""
    try:
        server = _started(dialect)
    except own.CannotStart as failure:
        skip_or_fail(f"no installed server with TLS: {failure}")
    if server.tls != tls:
        server.stop()
        server.tls = tls
    server.start()
    server.set_password("app", PASSWORD)
    return server
