"""Temporary servers with durable commits. Nobody else uses them, so all of their work belongs to the measurement."""

from support import own


class Durable(own.OwnServer):
    """A test server without the shortcuts that save writes."""

    in_memory = False

    def command(self) -> list[str]:
        shortcuts = ("--fsync", "--full_page_writes", "--innodb-flush-log", "--innodb-doublewrite", "--skip-log-bin")
        binlog = [] if self.scheme == "postgresql" else ["--log-bin=binlog", "--binlog-format=ROW", "--sync-binlog=1"]
        return [option for option in super().command() if not option.startswith(shortcuts)] + binlog


class PostgreSQL(Durable, own.OwnPostgres): ...


class MariaDB(Durable, own.OwnMariaDB): ...


class MySQL(Durable, own.OwnMySQL): ...


SERVERS = {each.scheme: each for each in (PostgreSQL, MariaDB, MySQL)}
