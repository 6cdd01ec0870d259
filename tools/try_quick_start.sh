#!/usr/bin/env bash
# Runs the two services of the README's quick start in the current folder, and compares the
# responses to its orders. The argument is the folder `bin` of an environment. A coordinator must be
# running.
set -euo pipefail
readme="$(dirname "$0")/../README.md"
PATH="$1:$PATH"
trap 'jobs -p | xargs -r kill; wait' EXIT

wait_for() {
    until "$@" >wait.log 2>&1; do
        if ((SECONDS > 120)); then
            cat wait.log >&2
            exit 1
        fi
        sleep 1
    done
}

awk '/^```/ {file = ""} /^# [a-z]+\.py$/ {file = $2} file {print >file}' "$readme"
without_journal=$(grep '^pact = ' "$readme" | tail -n 1)
sed -i.old -e '/^from wallet /d' -e "s/^pact = .*/$without_journal/" orders.py
eval "$(grep -E '^(python|uvicorn) .* &$' "$readme" | sort -u)"
wait_for curl --fail http://127.0.0.1:8081/docs
for name in stock wallet orders; do
    wait_for trypact participant ping "$name"
done

grep '^curl ' "$readme" | sed 's/^curl/curl -sS/' | bash -e | diff - <(grep '^{"' "$readme")
