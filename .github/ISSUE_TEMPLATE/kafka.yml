name: Difference from Kafka
description: A Kafka client or tool works with Apache Kafka, but not with Zue.
labels: [bug, kafka]
body:
  - type: markdown
    attributes:
      value: Zue differs from Kafka on purpose in a few ways, which `docs/reference/kafka.md` lists.
  - type: input
    id: client
    attributes:
      label: Client or tool
      description: Its name and version, such as `librdkafka 2.6.1`.
    validations:
      required: true
  - type: textarea
    id: problem
    attributes:
      label: What happens with Zue, and what happens with Kafka?
      description: Include the client's settings, without passwords, and its error message.
    validations:
      required: true
  - type: input
    id: version
    attributes:
      label: Version
      description: The output of `zue-server --version`.
    validations:
      required: true
  - type: textarea
    id: log
    attributes:
      label: The server's log
      description: Start the server with `--log-level debug`, and repeat the request.
      render: text
