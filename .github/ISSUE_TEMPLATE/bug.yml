name: Bug report
description: Zue does something other than what its documentation says.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: |
        Do not report a security vulnerability here: choose **Security** at the top of this page instead. Leave
        passwords, keys and the contents of records out of your report.

        **If you may have lost records, copy the data directories before you try anything else.**
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
    validations:
      required: true
  - type: textarea
    id: steps
    attributes:
      label: How can we reproduce it?
      description: Commands or a small program help most, especially if they work against `zue-server dev`.
  - type: input
    id: version
    attributes:
      label: Version
      description: The output of `zue-server --version`. If you were upgrading, name both versions.
    validations:
      required: true
  - type: textarea
    id: setup
    attributes:
      label: Setup
      description: The operating system, how you installed Zue, the number of nodes, and the server's flags.
  - type: textarea
    id: diagnostics
    attributes:
      label: Diagnostics
      description: The output of `zue-client status` and `zue-client doctor`, and the server's log around the problem.
      render: text
