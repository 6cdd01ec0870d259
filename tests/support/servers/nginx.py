"""A throw-away nginx as a reverse proxy on 127.0.0.1. Tests need the marker `nginx`."""

import os
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

from tests.support.servers.process import start_on_port
from tests.support.servers.programs import require

_CONFIGURATION = """\
daemon off;
master_process off;
{user}
pid nginx.pid;
error_log stderr notice;
events {{}}
http {{
    access_log off;
    error_log stderr warn;
    client_body_temp_path body;
    proxy_temp_path proxy;
    fastcgi_temp_path fastcgi;
    uwsgi_temp_path uwsgi;
    scgi_temp_path scgi;
    {upstream}
    server {{
        listen 127.0.0.1:{port} {listen};
        {directives}
    }}
}}
"""
# Logged after the port was bound.
_READY = r"using the \S+ event method"


@contextmanager
def nginx(
    directives: str, certificate: tuple[Path, Path] | None = None, upstream: str = ""
) -> Iterator[str]:
    """Run nginx for the duration of the block; yield its URL, without a path.

    Args:
        directives: of its `server` block, such as `location / { proxy_pass http://HOST:PORT; }`.
        certificate: the files of a certificate for `localhost` and of its key, to serve HTTPS.
        upstream: an `upstream` block.
    """
    (binary,) = require("nginx")
    if certificate:
        directives += f"ssl_certificate {certificate[0]}; ssl_certificate_key {certificate[1]};"
    with tempfile.TemporaryDirectory(prefix="trypact-nginx-") as folder:

        def command(port: int) -> list[str | Path]:
            path = Path(folder, "nginx.conf")
            path.write_text(
                _CONFIGURATION.format(
                    # Otherwise its temporary folders would belong to another user.
                    user="user root;" if os.geteuid() == 0 else "",
                    port=port,
                    listen="ssl" if certificate else "",
                    directives=directives,
                    upstream=upstream,
                )
            )
            return [binary, "-e", "stderr", "-p", folder, "-c", path]

        process, port = start_on_port(command, _READY)
        try:
            yield f"https://localhost:{port}" if certificate else f"http://127.0.0.1:{port}"
        finally:
            process.kill()


def load_balancer(addresses: Iterable[str]) -> AbstractContextManager[str]:
    """Run nginx in front of HTTP servers, each given as HOST:PORT."""
    servers = " ".join(f"server {address};" for address in addresses)
    # A coordinator without tokens rejects other host names, such as that of the upstream.
    location = "location / { proxy_pass http://servers; proxy_set_header Host $host; }"
    return nginx(location, upstream=f"upstream servers {{ {servers} }}")
