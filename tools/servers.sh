#!/usr/bin/env bash
# Installs the programs of tests/support/servers/programs.py, as root on Debian or Ubuntu, and the
# packages of the TypeScript library. It starts no servers; the tests run temporary instances.
# Where micromamba exists, it installs MySQL, MongoDB, RabbitMQ, Helm and actionlint for this user,
# with Maven Kafka, and with Go the linters for the Go code.
# With --soak, it also installs the programs that only `make soak` needs.
set -euo pipefail
cd "$(dirname "$0")/.."

install_packages() {
    echo "==> installing $* (apt-get)" >&2
    if ! [ -e /usr/sbin/policy-rc.d ]; then
        # Keep the packages from starting their servers.
        printf '#!/bin/sh\nexit 101\n' >/usr/sbin/policy-rc.d
        chmod +x /usr/sbin/policy-rc.d
        trap 'rm -f /usr/sbin/policy-rc.d' EXIT
    fi
    DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "$@" >/dev/null
}

# Extracts only promtool, because the complete Prometheus package is several times larger.
fetch_promtool() {
    local scratch
    echo "==> fetching promtool (apt-get download)" >&2
    scratch="$(mktemp -d)"
    (cd "$scratch" && apt-get download -qq -o APT::Sandbox::User=root prometheus)
    dpkg-deb --fsys-tarfile "$scratch"/prometheus_*.deb |
        tar --extract --to-stdout ./usr/bin/promtool >"$scratch/promtool"
    install -D --mode=0755 "$scratch/promtool" .venv/bin/promtool
    rm -r "$scratch"
}

missing="$(.venv/bin/python -m tests.support.servers.programs "$@")"
if [ -n "$missing" ] && [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null; then
    apt-get update -qq
    [[ $missing != *prometheus* ]] || fetch_promtool
    read -ra others <<<"${missing/prometheus/}"
    [ "${#others[@]}" -eq 0 ] || install_packages "${others[@]}"
fi

cache="${XDG_CACHE_HOME:-$HOME/.cache}/trypact"

# Installs packages of conda-forge in a folder of the cache, unless the folder has the program.
install_from_conda() {
    local folder="$cache/$1" program="$2"
    shift 2
    if ! [ -x "$folder/bin/$program" ] && command -v micromamba >/dev/null; then
        echo "==> installing $* in $folder (micromamba)" >&2
        micromamba create -y -q -p "$folder" --override-channels -c conda-forge "$@"
    fi
}

# Debian has none of these programs in a current version. MySQL 8.4 has long-term support.
install_from_conda mysql mysqld mysql-server=8.4
# The packages of MongoDB 8 are debug builds.
install_from_conda mongodb mongod mongodb=7.0.34
install_from_conda rabbitmq rabbitmq-server rabbitmq-server=4.2
install_from_conda helm helm kubernetes-helm=4.2
install_from_conda actionlint actionlint actionlint=1.7
if [ "${1:-}" = --soak ]; then
    install_from_conda kubernetes coredns \
        coredns etcd kubernetes-server=1.34 kubernetes-node=1.34 kubernetes-client=1.34
    install_from_conda etcd etcd etcd
    install_from_conda compose docker-compose docker-compose=5
    install_from_conda python python python=3.15 pip
fi

# OceanBase publishes its engine for a single node in a wheel. The tests use only its server.
seekdb=1.4.0.post1
if [ "${1:-}" = --soak ] && ! [ -d "$cache/seekdb/pylibseekdb-$seekdb.dist-info" ]; then
    echo "==> installing pylibseekdb $seekdb in $cache/seekdb (pip)" >&2
    rm -rf "$cache/seekdb"
    # If the platform has no wheel, only the part `oceanbase-tests` fails.
    .venv/bin/python -m pip install --quiet --no-deps --only-binary :all: \
        --target "$cache/seekdb" "pylibseekdb==$seekdb" || true
fi

# The files of the stand-ins for the base images, and the wheels that the Dockerfile installs.
if [ "${1:-}" = --soak ] && [ "$(id -u)" = 0 ] && [ -x "$cache/python/bin/python" ]; then
    if ! [ -d "$cache/debian" ] && command -v mmdebstrap >/dev/null; then
        echo "==> installing Debian in $cache/debian (mmdebstrap)" >&2
        rm -rf "$cache/debian.new"
        mmdebstrap --quiet --variant=minbase --include=postgresql,redis-server \
            bookworm "$cache/debian.new"
        mv "$cache/debian.new" "$cache/debian"
    fi
    if ! cmp -s requirements/shop.txt "$cache/wheels/shop.txt"; then
        echo "==> fetching the wheels of the image into $cache/wheels (pip)" >&2
        "$cache/python/bin/python" -m pip download --quiet --only-binary :all: \
            --requirement requirements/shop.txt --dest "$cache/wheels"
        cp requirements/shop.txt "$cache/wheels"
    fi
    if ! cmp -s requirements/dev.txt "$cache/wheels/dev.txt"; then
        echo "==> fetching the wheels of the tea shop into $cache/wheels (pip)" >&2
        "$cache/python/bin/python" -m pip download --quiet --only-binary :all: \
            --constraint <(grep -E '^[a-z].*==' requirements/dev.txt | tr -d '\134') \
            --dest "$cache/wheels" django fastapi gunicorn
        cp requirements/dev.txt "$cache/wheels"
    fi
fi

# Debian has no Kafka. The folder gets its name when it is complete.
kafka="$cache/kafka"
pom=tests/support/servers/kafka.pom.xml
if ! cmp -s "$pom" "$kafka/pom.xml" && command -v mvn >/dev/null; then
    echo "==> fetching Kafka into $kafka (mvn)" >&2
    rm -rf "$kafka" "$kafka.new"
    mvn -B -q -f "$pom" dependency:copy-dependencies -DoutputDirectory="$kafka.new"
    cp "$pom" "$kafka.new/pom.xml"
    mv "$kafka.new" "$kafka"
fi

# Builds a Go program in a folder of the cache, unless that has this version, built by this Go. A
# linter cannot read the code of a later Go. If a build fails, its test names this script.
install_from_go() {
    local folder="$cache/$1/bin" program="$2" package="$3" version="$4" go built
    go="$(PATH="$PATH:/usr/local/go/bin" command -v go)" || return 0
    built="$("$go" version -m "$folder/$program" 2>/dev/null || true)"
    if [[ $built != *": $("$go" env GOVERSION)"$'\n'*$'\t'"$version"$'\t'* ]]; then
        echo "==> installing $program $version in $folder (go install)" >&2
        GOBIN="$folder" "$go" install "$package@$version" || true
    fi
}

install_from_go go-linters staticcheck honnef.co/go/tools/cmd/staticcheck v0.8.2
install_from_go go-linters revive github.com/mgechev/revive v1.18.0
if [ "${1:-}" = --soak ]; then
    install_from_go stripe-mock stripe-mock github.com/stripe/stripe-mock v0.208.0
fi

# Builds Vitess, which takes about seven minutes of CPU. `go install PROGRAM@VERSION` rejects its
# go.mod for an `exclude` directive, so the programs are tools of an empty module that repeats it.
install_vitess() {
    local version="$1" folder="$cache/vitess" go
    go="$(PATH="$PATH:/usr/local/go/bin" command -v go)" || return 0
    # This program is built last.
    if [[ $("$go" version -m "$folder/bin/vttablet" 2>/dev/null) != *$'\t'"$version"$'\t'* ]]; then
        echo "==> building Vitess $version in $folder (go install)" >&2
        mkdir -p "$folder"
        printf '%s\n' 'module vitess-programs' 'go 1.27' \
            'exclude github.com/DataDog/opentelemetry-mapping-go/pkg/otlp/attributes v0.33.0' \
            >"$folder/go.mod"
        "$go" -C "$folder" get -tool \
            vitess.io/vitess/go/cmd/{vtctld,vtctldclient,vtgate,vttablet}@"$version"
        for program in vtctld vtctldclient vtgate vttablet; do
            GOBIN="$folder/bin" "$go" -C "$folder" install -ldflags='-s -w' \
                "vitess.io/vitess/go/cmd/$program"
        done
    fi
}

[ "${1:-}" != --soak ] || install_vitess v0.24.4

# Install the packages again when the lock file is newer than npm's record of the installation.
for packages in sdk/typescript sdk/typescript/recipes \
    examples/typescript examples/typescript/orders tests/sdk/languages/jest_project; do
    installed="$packages/node_modules/.package-lock.json"
    if command -v npm >/dev/null && ! [ "$installed" -nt "$packages/package-lock.json" ]; then
        echo "==> installing the packages of $packages (npm ci)" >&2
        npm ci --prefix "$packages" --silent --no-audit --no-fund
        touch "$installed"
    fi
done
