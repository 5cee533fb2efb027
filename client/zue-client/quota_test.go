package main

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestQuotaAndClients(t *testing.T) {
	_, run := startWithUsers(t)
	for _, line := range []string{
		"quota set user:ann client:* producer_byte_rate=1MiB consumer_byte_rate=2MiB",
		"quota set prefix:def* stored_bytes=1GiB partitions=3",
		"quota unset user:ann client:* consumer_byte_rate",
	} {
		require.Equal(t, exitOK, run("", line+" --user root").code, line)
	}
	for line, want := range map[string]string{
		"quota set user:ann request_percentage=5":   "must be one of",
		"quota set user:ann producer_byte_rate=0":   "needs a positive value",
		"quota set user:ann partitions=5":           "needs a prefix",
		"quota set user:an producer_byte_rate=5":    "there is no user an",
		"quota set prefix:* partitions=5":           "the beginning of a topic's name",
		"quota set ann producer_byte_rate=5":        "name user:<name>",
		"quota unset user:ann producer_byte_rate=5": "only the name",
		"topic create defeat --partitions 3":        `prefix "def" would have 4 partitions`,
	} {
		require.Contains(t, run("", line+" --user root").stderr, want)
	}
	require.Equal(t, ok(`entity                         quota               limit      used
user "ann" with client id "*"  producer_byte_rate  1.0 MiB/s  -
prefix "def"                   partitions          3          1
prefix "def"                   stored_bytes        1.0 GiB    0 B
`), run("", "quota list --user root"))
	require.Regexp(t, `\n1 +root +127.0.0.1:\d+ +zue +- +zue-go/`, run("", "clients --interval 1ms --user root").stdout)
	require.Contains(t, run("", "clients --user ann").stderr, "not allowed to monitor")
}

func TestWorkSlowsDownForItsQuota(t *testing.T) {
	address, run := startWithUsers(t)
	for _, job := range []string{strings.Repeat("a", 1800), "b"} {
		require.Equal(t, exitOK, run(job, "produce default --user root").code)
	}
	require.Equal(t, exitOK, run("", "quota set user:root consumer_byte_rate=1000 --user root").code)
	got := startWork(t.Context(), address, "--from start --until-empty --user root", "cut -c 1").wait()
	require.Equal(t, ok("a\nb\n"), ignoreStderr(got), got.stderr)
}

func TestUserSeesItsOwnQuotas(t *testing.T) {
	_, run := startWithUsers(t)
	for _, line := range []string{
		"topic create search.index",
		"topic create secret.plans",
		"grant ann team payments.*",
		"grant ann write search.index",
		"quota set user:ann producer_byte_rate=1MiB",
		"quota set user:root producer_byte_rate=2MiB",
		"quota set user:* consumer_byte_rate=3MiB",
		"quota set client:loader consumer_byte_rate=4MiB",
		"quota set prefix:payments. partitions=5",
		"quota set prefix:search. partitions=6",
		"quota set prefix:secret. partitions=7",
	} {
		require.Equal(t, exitOK, run("", line+" --user root").code, line)
	}
	require.Equal(t, result{exitOK, `entity              quota               limit      used
user "*"            consumer_byte_rate  3.0 MiB/s  -
user "ann"          producer_byte_rate  1.0 MiB/s  -
prefix "payments."  partitions          5          0
prefix "search."    partitions          6          unknown
`, "zue-client: showing only the quotas that apply to user \"ann\"\n"}, run("", "quota list --user ann"))
}
