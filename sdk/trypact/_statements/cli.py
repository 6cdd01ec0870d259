"""`trypact participant serve`, which `--help` can import without the extras that it needs."""

import logging
from pathlib import Path

import click

from trypact._shared.optional_imports import install_hint
from trypact.errors import TrypactError


@click.command(context_settings={"auto_envvar_prefix": "TRYPACT_PARTICIPANT"})
@click.argument("file", type=click.Path(path_type=Path))
@click.option("--check", is_flag=True, help="Only check the file and its statements.")
@click.option("--show-sql", is_flag=True, help="Like --check, but also print each counter's SQL.")
@click.option(
    "--listen", default="127.0.0.1:0", help="HOST:PORT to listen on; by default a free local port."
)
@click.option("--advertise", help="HOST:PORT to register, if it differs from --listen.")
@click.option(
    "--server",
    envvar="TRYPACT_SERVER",
    default="127.0.0.1:7000",
    metavar="HOST:PORT",
    help="Coordinator addresses, or `off` for tests. [TRYPACT_SERVER; default 127.0.0.1:7000]",
)
def serve(
    file: Path, check: bool, show_sql: bool, listen: str, advertise: str | None, server: str
) -> None:
    """Serve the counters and SQL statements of a TOML file as a participant, until SIGTERM.

    TRYPACT_DATABASE overrides the file's URL. Put the password in TRYPACT_DATABASE_PASSWORD, or in
    the file that TRYPACT_DATABASE_PASSWORD_FILE names.
    """
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    coordinator = None if server == "off" else server
    try:
        from trypact._statements.from_file import counter_statements, load  # noqa: PLC0415

        participant = load(file, creates_fence=not (check or show_sql))
        if show_sql:
            for line in counter_statements(participant):
                click.echo(line)
        elif check:
            click.echo(f"{file}: the database accepts all statements")
        else:
            participant.run(listen, coordinator=coordinator, advertise=advertise)
    except ModuleNotFoundError as missing:
        hint = f'{install_hint("psycopg")} for PostgreSQL, or ".[mysql]" for MySQL and MariaDB'
        if missing.name == "jsonschema":
            hint = install_hint("server")
        raise click.ClickException(f"this command needs {missing.name}; {hint}") from None
    except (TrypactError, SystemExit) as error:
        raise click.ClickException(str(error)) from None
    except ValueError as error:
        raise click.ClickException(f"{file}: {error}") from None
