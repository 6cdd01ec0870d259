"""A project that follows the documented installation builds elsewhere, without trypact's clone."""

import json
import os
import re
import shutil
import sys
from pathlib import Path

import pytest

from tests.sdk.languages import builds, wallet
from tests.sdk.languages.builds import JEST_PROJECT
from tests.support.language_services import TOOL_SECONDS_MAX, run_tool
from tests.support.pages import Block, sections
from tests.support.repository import ROOT
from tests.support.servers.process import BIN
from tests.support.servers.programs import require
from tests.support.tutorials import check_commands

pytestmark = [pytest.mark.soak, pytest.mark.processes, pytest.mark.timeout(TOOL_SECONDS_MAX)]
GUIDE = sections("docs/how-to/deploy.md")
TYPESCRIPT = sections("sdk/typescript/README.md")
LOCKED_INSTALL = {"npm": "npm ci", "pnpm": "pnpm install --frozen-lockfile"}
NODE_VARIABLES = {
    "npm_config_audit": "false",
    "npm_config_prefer_offline": "true",
    "npm_config_update_notifier": "false",
    # pnpm skips the install script of Jest's file watcher, and would fail because of that.
    "pnpm_config_strict_dep_builds": "false",
}


class Project:
    """An application beside a fresh clone of trypact."""

    def __init__(self, root: Path) -> None:
        self._home = root / "home"
        self.folder = self._home / "shop"
        self.folder.mkdir(parents=True)
        self.variables: dict[str, str] = {}
        for name in run_tool(["git", "ls-files", "-co", "--exclude-standard"], ROOT).splitlines():
            if not name.startswith(("docs/", "tests/", "examples/")) and (ROOT / name).exists():
                copy = self._home / "trypact" / name
                copy.parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(ROOT / name, copy)

    def add_to_path(self, folder: Path) -> None:
        self.variables["PATH"] = f"{folder}:{self.variables.get('PATH', os.environ['PATH'])}"

    def write(self, name: str, text: str) -> None:
        (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
        (self.folder / name).write_text(text)

    def run(self, commands: str) -> str:
        """Run commands that expect the clone in the home directory."""
        script = re.sub(r"(~|\$HOME)/trypact", f"{self._home}/trypact", commands)
        return run_tool(["bash", "-ec", script], self.folder, self.variables)

    def move(self) -> None:
        """Keep only the files that a team commits, at another path, and delete the clone."""
        moved = self._home.with_name("image") / "srv" / "app"
        shutil.copytree(self.folder, moved, ignore=shutil.ignore_patterns("node_modules", "target"))
        shutil.rmtree(self._home)
        self.folder = moved


@pytest.fixture
def project(tmp_path: Path) -> Project:
    return Project(tmp_path)


@pytest.fixture
def node_project(project: Project, postgres_url: str) -> Project:
    assert (JEST_PROJECT / "node_modules").is_dir(), "packages are missing: run tools/servers.sh"
    for folder in (BIN, require("postgres")[0].parent, JEST_PROJECT / "node_modules" / ".bin"):
        project.add_to_path(folder)
    project.variables |= NODE_VARIABLES
    project.variables |= {"DATABASE_URL": postgres_url}
    return project


def for_manager(manager: str, commands: str) -> str:
    return commands.replace("npm install", "pnpm add") if manager == "pnpm" else commands


@pytest.mark.node
# NestJS 11 compiles with `nodenext`, and NestJS 10 with `commonjs`, whose resolution is `node10`.
@pytest.mark.parametrize(("manager", "module"), [("npm", "nodenext"), ("pnpm", "commonjs")])
def test_commonjs_project_builds_elsewhere_and_passes_the_jest_test(
    manager: str, module: str, node_project: Project, tmp_path: Path
) -> None:
    project = node_project
    spec, commands = TYPESCRIPT["A test with Jest"]
    jest = {"preset": "ts-jest", "roots": ["src"]}
    project.write("package.json", json.dumps({"scripts": {"test": "jest -i"}, "jest": jest}))
    project.write("src/checkout.spec.ts", spec.text)
    shutil.copy(JEST_PROJECT / "package.spec.ts", project.folder / "src")
    options = {"target": "es2021", "strict": True, "skipLibCheck": True, "module": module}
    project.write("tsconfig.json", json.dumps({"compilerOptions": options}))

    project.run(for_manager(manager, TYPESCRIPT["Installation"][0].text))
    project.move()
    project.run(LOCKED_INSTALL[manager])

    # The pinned tools and the driver are in a parent folder, instead of the first command.
    (tmp_path / "node_modules").symlink_to(JEST_PROJECT / "node_modules")
    project.run("tsc --noEmit\n" + commands.text.partition("\n")[2])


@pytest.mark.node
@pytest.mark.parametrize("manager", LOCKED_INSTALL)
def test_new_nestjs_project_builds_elsewhere_and_passes_the_jest_test(
    manager: str, node_project: Project
) -> None:
    project = node_project
    spec, commands = TYPESCRIPT["A test with Jest"]
    add_driver, _, run_test = commands.text.partition("\n")
    options = f"--directory . --type cjs --skip-git --skip-skills --no-observe -p {manager}"
    project.run(f"npx --yes @nestjs/cli@12 new shop {options}")

    project.run(for_manager(manager, TYPESCRIPT["Installation"][0].text + add_driver))
    project.write("src/checkout.spec.ts", spec.text)
    project.write("src/client.ts", 'export { Client } from "trypact";')
    project.move()

    project.run(f"{LOCKED_INSTALL[manager]}\nnpm run build\nnode dist/client.js\n{run_test}")


@pytest.mark.go
def test_go_project_builds_elsewhere(project: Project) -> None:
    project.add_to_path(require("go")[0].parent)
    program = 'package main\nimport "trypact.example/trypact"\nfunc main() { trypact.NewClient() }'
    project.write("main.go", program)

    project.run("go mod init shop\n" + sections("sdk/go/README.md")["Installation"][0].text)
    project.move()

    builds.go(project.folder, "build", "./...")


@pytest.mark.maven
def test_maven_project_builds_elsewhere(project: Project, tmp_path: Path) -> None:
    wallet.build()  # Two runs of Maven must not download the same files at once.
    # This local repository shares all groups except trypact's.
    (local := tmp_path / "repository").mkdir()
    for group in (Path.home() / ".m2" / "repository").iterdir():
        if group.name != "trypact":
            (local / group.name).symlink_to(group)
    options = f"{os.environ.get('MAVEN_OPTS', '')} -Dmaven.repo.local={local}"
    project.variables["MAVEN_OPTS"] = options
    command, additions, *_ = sections("sdk/java/README.md")["Installation"]
    project.write(
        "pom.xml",
        "<project><modelVersion>4.0.0</modelVersion><groupId>shop</groupId>"
        f"<artifactId>shop</artifactId><version>1</version>{additions.text}</project>",
    )
    project.write("Main.java", "class Main { Object client = new trypact.client.Client(); }")

    project.run(command.text)
    project.move()
    shutil.rmtree(local / "trypact")

    plugin = "org.apache.maven.plugins:maven-dependency-plugin:3.11.0"
    project.run(f"mvn -B {plugin}:copy-dependencies\njavac -cp 'target/dependency/*' Main.java")


def test_python_project_builds_elsewhere(project: Project, tmp_path: Path) -> None:
    commands, _ = GUIDE["Libraries in Docker and CI builds"]
    project.add_to_path(tmp_path / "venv" / "bin")
    new_environment = f"{sys.executable} -m venv --clear {tmp_path}/venv\n"

    project.run(new_environment + commands.text)
    project.move()

    project.run(new_environment + "pip install -r requirements.txt")
    project.run("python -c 'from trypact.fence import SqlAlchemyFence'")


@pytest.mark.curl
def test_coordinator_installs_without_other_extras(project: Project, tmp_path: Path) -> None:
    [command] = GUIDE["Installation"]
    tools, programs = tmp_path / "tools", tmp_path / "bin"
    project.add_to_path(BIN)
    project.variables |= {"UV_TOOL_DIR": str(tools), "UV_TOOL_BIN_DIR": str(programs)}

    project.run(command.text)
    project.move()

    installed = {path.name for path in tools.glob("trypact/lib/*/site-packages/*")}
    assert installed & {"trypact", "fastapi", "sqlalchemy", "pytest"} == {"trypact"}
    script = f"""
        PATH={programs}:$PATH
        trypact dev --journal memory: >coordinator.log 2>&1 &
        curl -sf --retry 30 --retry-delay 1 --retry-connrefused http://127.0.0.1:7080/readyz
        trypact participant list
        trypact conformance --help
        trypact fence sql --help
    """
    check_commands([Block("sh", script)], "", "", project.folder)
