"""The secrets with which a called service joins a transaction.

The coordinator gives the secret of a transaction only to its owner. Each caller derives the secret
of an outgoing call from its own secret and the call's id. A service can therefore add branches to
the call that it has received, and to its own calls, but not to those of other services.
"""

import hmac

_HEX_DIGITS = 32


def derive_secret(secret: str, path: str) -> str:
    """Return the secret of a call; `path` is its id without the id of the caller's own call.

    For each part between slashes, the secret is replaced by the first 32 hexadecimal digits of the
    part's HMAC-SHA256. A transaction without an owner has the secret "", and so have its calls.
    """
    if secret:
        for part in path.split("/"):
            secret = hmac.new(secret.encode(), part.encode(), "sha256").hexdigest()[:_HEX_DIGITS]
    return secret


def is_secret_of_call(presented: str, of_transaction: str, call_id: str) -> bool:
    """Return whether a secret is that of a call, of an enclosing call or of the transaction.

    So a caller that does not derive secrets can pass on its own.
    """
    if not of_transaction or not call_id:
        return False
    valid = [of_transaction]
    for part in call_id.split("/"):
        valid.append(derive_secret(valid[-1], part))
    return any(hmac.compare_digest(presented.encode(), secret.encode()) for secret in valid)
