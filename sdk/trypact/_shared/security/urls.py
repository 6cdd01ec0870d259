"""Keeps the passwords of URLs out of messages and logs.

Drivers do not quote a password that they have recognized. But each driver splits a password with
unescaped characters in its own way, and then reports a part of it as an unknown host or an invalid
port. Such URLs are therefore rejected before a driver receives them.
"""

import re

_HIDDEN = "***"
_SCHEME = re.compile(r"([\w+.-]+://)?")
# These name a file, in whose path "@" has no meaning.
_FILE = re.compile(r"(sqlite[\w+]*|unix):///|(unix|unix-abstract|embedded):(?!//)|/(?!/)")
# With other schemes, a user without a password may be a token.
_DATABASE_SCHEMES = ("postgres", "mysql", "mariadb", "vitess")
# A parameter of a URL or of libpq, up to its value.
_SECRET_PARAMETER = re.compile(
    r"(pass|pwd|secret|token|key|credential|sig|jaas)[\w.-]*\s*=", re.IGNORECASE
)
_HOST = r"(\[[\w:.%]+\]|[^\[\]:,@\s]*)(:[0-9]*)?"
_HOSTS = re.compile(rf"{_HOST}(,{_HOST})*")
_PASSWORD = re.compile(r"([\w!$&'()*+,;=:.~^{}|<>\"`\\-]|%(?!00)[0-9a-fA-F]{2})*", re.ASCII)
_VALUE = r"([^\s#%&@]|%(?!00)[0-9a-fA-F]{2})*"
_REST_OF_QUERY = re.compile(rf"{_VALUE}(&[\w.-]+={_VALUE})*&?")
_MALFORMED = (
    "has an invalid host or port, or special characters in its password; percent-encode them, "
    "such as %40 for @, %2F for /, %23 for # and %25 for %"
)


def hide_secrets(url: str) -> str:
    """Return a URL or a connection string of libpq without its secrets, even if it is malformed.

    The end of a malformed secret is unknown, so all text after a secret parameter is hidden.

    >>> hide_secrets("postgresql://ann:p@ss/word@db/shop?sslpassword=secret&sslmode=require")
    'postgresql://ann:***@db/shop?sslpassword=***'
    """
    parameter = _SECRET_PARAMETER.search(url)
    end, suffix = (parameter.end(), _HIDDEN) if parameter else (len(url), "")
    scheme, rest = _split_scheme(url)
    credentials, at, _ = rest.rpartition("@")
    user, colon, _ = credentials.partition(":")
    if _FILE.match(url) or not (at or (scheme and _has_invalid_host(rest))):
        return url[:end] + suffix
    if not at:
        # Such as "postgresql://ann:secret/shop", in which the host is missing.
        return (scheme + rest.partition(":")[0])[:end] + f":{_HIDDEN}"
    if not colon and scheme.startswith(_DATABASE_SCHEMES):
        return url[:end] + suffix
    before = scheme + (user + colon if colon else "")
    after = url[len(scheme + credentials) : end]
    return before[:end] + _HIDDEN + (after and after + suffix)


def has_secret(url: str) -> bool:
    """Return whether a URL or an address may contain a password or a token."""
    return hide_secrets(url) != url


def url_problem(url: str) -> str:
    """Return why a driver could quote a part of a URL's password, as a predicate; otherwise ""."""
    if _FILE.match(url):
        return ""
    scheme, rest = _split_scheme(url)
    if url.lower().startswith("jdbc:"):
        return "is for JDBC; remove `jdbc:`, and write the login as SCHEME://USER:PASSWORD@HOST"
    if not scheme and (has_secret(url) or "://" in url):
        return "does not start with SCHEME://"
    authority = _authority(rest)
    credentials = authority.rpartition("@")[0]
    user, _, password = credentials.partition(":")
    parameter = _SECRET_PARAMETER.search(rest, len(authority))
    is_malformed = (
        _has_invalid_host(rest)
        or "@" in user
        or not _PASSWORD.fullmatch(password)
        # After a colon, any later "@" may end a password that contains "/", "?" or "#".
        or (":" in authority and "@" in rest.removeprefix(authority))
        or (parameter and not _REST_OF_QUERY.fullmatch(rest, parameter.end()))
    )
    return _MALFORMED if is_malformed else ""


def _split_scheme(url: str) -> tuple[str, str]:
    rest = _SCHEME.sub("", url, count=1)
    return url.removesuffix(rest), rest


def _authority(rest: str) -> str:
    return re.split(r"[/?#]", rest, maxsplit=1)[0]


def _has_invalid_host(rest: str) -> bool:
    return not _HOSTS.fullmatch(_authority(rest).rpartition("@")[2])
