"""Compiles SpringBank.java together with the library for Java."""

from functools import cache
from pathlib import Path

from tests.sdk.languages.wallet import LIBRARY, QUICK_JVM, maven
from tests.support.language_services import run_tool
from tests.support.repository import ROOT
from tests.support.servers.programs import require

_CLASSES = ROOT / "build" / "spring-bank"


@cache
def command() -> tuple[str, ...]:
    """Return the command of the program, without its arguments.

    The JVM runs without its optimizing compiler, which would share the cores with the measured
    work for longer than the case takes.
    """
    java = (str(require("maven")[1].resolve().with_name("java")), *QUICK_JVM)
    maven(LIBRARY, "dependency:build-classpath", f"-Dmdep.outputFile={_CLASSES}/jars")
    class_path = ("-cp", f"{_CLASSES}:{(_CLASSES / 'jars').read_text()}")
    sources = [*LIBRARY.glob("src/main/**/*.java"), Path(__file__).with_name("SpringBank.java")]
    javac = [*java, "com.sun.tools.javac.Main", "-proc:none", *class_path]
    run_tool([*javac, "-d", _CLASSES, *sources], LIBRARY)
    return (*java, *class_path, "bank.SpringBank")
