#!/bin/bash
# Runs a test for Bazel (see .ci/checks.sh), and prints the time that the test and its child processes have taken.
TIMEFORMAT='seconds: wall %1R user %1U system %1S'
time "$@"
