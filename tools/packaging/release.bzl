"""Builds programs for release."""

def _release_settings_impl(settings, attr):
    return {
        "//command_line_option:platforms": [attr.platform] if attr.platform else settings["//command_line_option:platforms"],
        "//command_line_option:compilation_mode": "opt",
        "//command_line_option:stamp": True,
        "//command_line_option:strip": "always",
        "@rules_go//go/config:race": False,
        # With these tags, the standard library uses no C, so programs are static.
        "@rules_go//go/config:tags": ["netgo", "osusergo"],
    }

_release_settings = transition(
    implementation = _release_settings_impl,
    inputs = ["//command_line_option:platforms"],
    outputs = [
        "//command_line_option:platforms",
        "//command_line_option:compilation_mode",
        "//command_line_option:stamp",
        "//command_line_option:strip",
        "@rules_go//go/config:race",
        "@rules_go//go/config:tags",
    ],
)

def _release_impl(ctx):
    return DefaultInfo(files = depset(transitive = [src[DefaultInfo].files for src in ctx.attr.srcs]))

release = rule(
    implementation = _release_impl,
    doc = "The files of srcs, built with optimization, without debugging information, and with the commit in --version.",
    attrs = {
        "srcs": attr.label_list(cfg = _release_settings),
        "platform": attr.string(doc = "The platform to build for. Default: that of the build."),
        "_allowlist_function_transition": attr.label(default = "@bazel_tools//tools/allowlists/function_transition_allowlist"),
    },
)
