"""Rules for tests of Zue's C library. The tests are C programs."""

load("@rules_cc//cc:defs.bzl", "cc_test")

# The header must compile without these warnings.
WARNINGS = [
    "-Wall",
    "-Wextra",
    "-Wconversion",
    "-Werror",
]

C = [
    "-std=gnu11",
    "-D_GNU_SOURCE",
] + WARNINGS

# Memory leaks are errors.
SANITIZE_ENV = {"ASAN_OPTIONS": "detect_leaks=1:detect_stack_use_after_return=1"}

def c_test(name, sanitize, deps, deps_asan, **kwargs):
    """Builds <name>_test.c as <name>_test, and with sanitizers as <name>_asan, which is manual because it needs libasan.

    Args:
      name: the name of the source file without _test.c.
      sanitize: the sanitizers' flags for the compiler and the linker.
      deps: the dependencies of <name>_test.
      deps_asan: the dependencies of <name>_asan.
      **kwargs: passed to cc_test.
    """
    for asan in [False, True]:
        cc_test(
            name = name + ("_asan" if asan else "_test"),
            size = "medium",
            srcs = [name + "_test.c"],
            copts = C + (sanitize if asan else []),
            env = SANITIZE_ENV if asan else {},
            linkopts = sanitize if asan else [],
            tags = ["manual"] if asan else [],
            deps = deps_asan if asan else deps,
            **kwargs
        )

def header_tests(library):
    """Compiles header_test.c, which includes the library's header, with each supported version of C and C++."""
    native.genrule(
        name = "header_cc",
        srcs = ["header_test.c"],
        outs = ["header_test.cc"],
        cmd = "cp $< $@",
    )
    for std in ["c89", "c99", "c11", "c++98", "c++17"]:
        cc_test(
            name = "header_" + std.replace("c++", "cpp") + "_test",
            size = "small",
            srcs = ["header_test.cc" if "+" in std else "header_test.c"],
            copts = [
                "-std=" + std,
                "-pedantic",
            ] + WARNINGS,
            tags = ["manual"] if "+" in std else [],  # //... needs no C++ compiler
            deps = [library],
        )
