#!/usr/bin/env bash
# Installs the wheels of dist/ into empty environments, with the newest dependencies that they
# allow, and uses them as a new user would.
set -euo pipefail
cd "$(dirname "$0")/.."
root="$PWD"
trypact="$(ls "$root"/dist/trypact-*.whl)"
shop="$(ls "$root"/dist/trypact_shop-*.whl)"
scratch="$(mktemp -d)"
trap 'jobs -p | xargs -r kill; wait; rm -rf "$scratch"' EXIT
cd "$scratch"

info() { printf '\033[1m==>\033[0m %s\n' "$*" >&2; }

install() {
    "$root/.venv/bin/uv" venv --quiet --clear --python "$root/.venv/bin/python" venv
    "$root/.venv/bin/uv" pip install --quiet --python venv "$@"
}

info "trypact without extras: the client can be imported"
install "$trypact"
venv/bin/python -c 'from trypact import Client, Participant, SyncClient'

info "trypact[server,sqlalchemy]: the README's quick start"
install "${trypact}[server,sqlalchemy]"
awk '/^```$/ && found {exit} found; /^```python$/ {found = 1}' "$root/README.md" >quickstart.py
venv/bin/trypact dev >coordinator.log 2>&1 &
venv/bin/python quickstart.py | diff - <(printf 'confirmed\ncancelled: out_of_stock\n')
kill %%
wait

info "trypact-shop: the demo"
install "$trypact" "$shop"
venv/bin/python -m trypact_shop.demo
