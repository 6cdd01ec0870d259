#!/usr/bin/env bash
# Adds the libraries for Go, Java and TypeScript to empty projects, which have no path into the
# checkout. Each project calls a coordinator, and must find the fence's SQL in its library.
# Each library must also contain the license.
set -euo pipefail
cd "$(dirname "$0")/.."
root="$PWD"
scratch="$(mktemp -d)"
trap 'jobs -p | xargs -r kill; wait; rm -rf "$scratch"' EXIT

project() {
    printf '\033[1m==>\033[0m %s\n' "the $1 library: a transaction, and the fence's SQL" >&2
    mkdir "$scratch/$1"
    cd "$scratch/$1"
}

# Compares a folder of the installed library, and the program's output, with the fence's scripts.
compare() {
    diff -r "$root/sdk/go/sql" "$1"
    diff "$root/sdk/go/sql/postgresql.sql" printed.sql
}

sources="$(ls "$root"/dist/java/*-sources.jar)"
cp "${sources%-sources.jar}.jar" "$scratch/trypact.jar"
cp dist/npm/*.tgz "$scratch/trypact.tgz"
# A Go module is distributed as its committed files.
git archive --prefix module/ HEAD:sdk/go | tar -x -C "$scratch"
cd "$scratch"
"$root/.venv/bin/trypact" dev >coordinator.log 2>&1 &
curl --silent --retry 60 --retry-delay 1 --retry-connrefused http://127.0.0.1:7090 >/dev/null
# A topic needs a subscriber, but its transaction is confirmed before the delivery.
"$root/.venv/bin/trypact" participant add absent --url http://127.0.0.1:1 \
    --action note:message --topic note:built >/dev/null

project Go
cat >main.go <<'END'
package main

import (
	"context"
	"os"

	"trypact.example/trypact"
)

func main() {
	request := trypact.Request{Name: "go", Branches: []trypact.Branch{{Topic: "built"}}}
	if _, err := trypact.NewClient().Execute(context.Background(), request); err != nil {
		panic(err)
	}
	script, _ := trypact.SQL.ReadFile("sql/postgresql.sql")
	os.Stdout.Write(script)
}
END
go mod init example 2>/dev/null
go mod edit -require trypact.example/trypact@v0.0.0 -replace trypact.example/trypact=../module
go run . >printed.sql
compare "$(go list -f '{{.Dir}}' trypact.example/trypact)/sql"
diff "$root/LICENSE" ../module/LICENSE

project TypeScript
cat >main.mjs <<'END'
import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { Client } from "trypact";

await new Client().execute("node", [{ topic: "built" }]);
const script = createRequire(import.meta.url).resolve("trypact/sql/postgresql.sql");
process.stdout.write(readFileSync(script));
END
echo '{}' >package.json
npm install --silent --no-audit ../trypact.tgz
node main.mjs >printed.sql
test -f node_modules/trypact/dist/src/index.d.ts
compare node_modules/trypact/sql
diff "$root/LICENSE" node_modules/trypact/LICENSE

project Java
cat >Main.java <<'END'
import trypact.client.Branch;
import trypact.client.Client;

class Main {
  public static void main(String[] arguments) throws Exception {
    new Client().transaction("java").execute(Branch.topic("built", null));
    Client.class.getResourceAsStream("/trypact/sql/postgresql.sql").transferTo(System.out);
  }
}
END
# With a version of its own, Maven cannot use a jar that was installed from the checkout.
cat >pom.xml <<'END'
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>example</groupId>
  <artifactId>example</artifactId>
  <version>1</version>
  <dependencies>
    <dependency>
      <groupId>trypact</groupId>
      <artifactId>trypact</artifactId>
      <version>0-dist</version>
    </dependency>
  </dependencies>
</project>
END
jar -xf ../trypact.jar trypact/sql META-INF/LICENSE META-INF/maven
mvn -q -B org.apache.maven.plugins:maven-install-plugin:3.2.0:install-file \
    -Dfile=../trypact.jar -Dversion=0-dist \
    -DpomFile=META-INF/maven/trypact/trypact/pom.xml
mvn -q -B org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy-dependencies
java -cp 'target/dependency/*' Main.java >printed.sql
compare trypact/sql
diff "$root/LICENSE" META-INF/LICENSE
jar -xf "$sources" trypact/client/Client.java
jar -xf "${sources%-sources.jar}-javadoc.jar" trypact/client/Client.html
test -s trypact/client/Client.java
test -s trypact/client/Client.html

# This fails if the coordinator has stopped, for example because its port was in use.
kill $!
wait
