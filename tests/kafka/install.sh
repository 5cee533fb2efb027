#!/bin/bash
# Installs the clients for Node.js and Python next to the tests.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"

npm install --no-package-lock --no-audit --no-fund
# Each version has its own directory, with the libraries for the codecs.
for version in 2.0.2 2.3.3 3.0.13; do
    dir=installed/kafka-python-$version
    [ -d "$dir" ] || python3 -m pip install --quiet --target "$dir" "kafka-python==$version" lz4==4.4.4 python-snappy==0.7.3 zstandard==0.23.0
done
# Only Python's binding of librdkafka has a share consumer.
dir=installed/confluent-kafka-2.16.2
[ -d "$dir" ] || python3 -m pip install --quiet --target "$dir" confluent-kafka==2.16.2
# Confluent's serializers for the schema registry, with the libraries of the three schema languages.
dir=installed/confluent-serializers-2.16.2
[ -d "$dir" ] || python3 -m pip install --quiet --target "$dir" 'confluent-kafka[avro,json,protobuf]==2.16.2' \
    fastavro==1.16.0 jsonschema==4.26.0 protobuf==7.37.1 googleapis-common-protos==1.76.0 httpx2==2.18.4 authlib==1.10.0
# For the directory examples.
[ -d installed/pytest ] || python3 -m pip install --quiet --target installed/pytest pytest==8.4.2 kafka-python==3.0.13
