"""Point SQLAlchemy and Django at the database of a test."""

from django.db.utils import ConnectionHandler
from psycopg.conninfo import conninfo_to_dict

from raftq_cluster.backends.postgres.connections import Database


def url_of(database: Database, driver: str) -> str:
    return database.dsn.replace("postgresql://", f"postgresql+{driver}://")


def django_connections(database: Database) -> ConnectionHandler:
    server = conninfo_to_dict(database.dsn)
    names = {"NAME": "dbname", "USER": "user", "HOST": "host", "PORT": "port"}
    default = {name: server.get(theirs, "") for name, theirs in names.items()}
    default["ENGINE"] = "django.db.backends.postgresql"
    return ConnectionHandler({"default": default})
