package main

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/wiretest"
)

func TestTopicSettings(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{})
	require.Equal(t, ok("created topic orders: retention.ms=1s\n"), at(t, s, "topic create", "orders retention.ms=1000"))
	require.Equal(t, ok("changed topic orders: cleanup.policy=compact,delete retention.ms=\n"),
		at(t, s, "topic alter", "orders cleanup.policy=compact,delete retention.ms="))
	require.Equal(t, ok(`partition  start  end  bytes
0          0      0    0 B

setting                          value
retention.ms                     -1 (default)
retention.bytes                  -1 (default)
cleanup.policy                   compact,delete
delete.retention.ms              1d (default)
min.compaction.lag.ms            0 (default)
max.message.bytes                10485781 (default)
message.timestamp.type           CreateTime (default)
message.timestamp.before.max.ms  9223372036854775807 (default)
message.timestamp.after.max.ms   1h (default)
max.decompressed.message.bytes   2147483639 (default)
max.compaction.lag.ms            1d (default)
remote.storage.enable            false (default)
segment.bytes                    1GiB (default)
segment.ms                       1d (default)
local.retention.ms               -2 (default)
local.retention.bytes            -2 (default)
remote.log.copy.disable          false (default)
remote.log.delete.on.disable     false (default)
`), at(t, s, "topic describe", "orders"))
	require.Equal(t, ok(`{"topic":"orders","partitions":8,"settings":{"retention.ms":"5"}}`+"\n"),
		ignoreStderr(at(t, s, "topic alter", "orders retention.ms=5 --partitions 8 --json")))
	require.Contains(t, at(t, s, "topic describe", "orders --json").stdout,
		`"settings":[{"name":"retention.ms","value":"5","overridden":true},`)

	requireFailure(t, s, `change topic "orders": retention.ms=-2: must be a number of at least 0, or -1 for no limit`,
		at(t, s, "topic alter", "orders retention.ms=-2"))
	requireFailure(t, s, `create topic "a": remote.storage.enable=true: the server has no bucket`,
		at(t, s, "topic create", "a remote.storage.enable=true"))
	requireFailure(t, s, `create topic "a": unknown setting "retention"`, at(t, s, "topic create", "a retention=5"))
	requireFailure(t, s, `the settings were changed, but not the number of partitions: add partitions to topic "orders"`, at(t, s, "topic alter", "orders retention.ms=6 --partitions 1"))
	require.Equal(t, ok("created 2 topics: retention.bytes=10GiB retention.ms=7d\n"),
		lines(t, s, "a\nb\n", "topic create", "--stdin", "retention.ms=7d", "retention.bytes=10GiB"))
	require.Contains(t, at(t, s, "topic describe", "b").stdout,
		"retention.ms                     7d\nretention.bytes                  10GiB\n")
	require.Contains(t, at(t, s, "topic list", "--json").stdout,
		`"retention_ms":604800000,"retention_bytes":10737418240}`)
}

func ignoreStderr(r result) result {
	r.stderr = ""
	return r
}

func TestTrim(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{})
	require.Equal(t, exitOK, at(t, s, "topic create", "orders --partitions 2").code)
	for range 5 {
		require.Equal(t, exitOK, at(t, s, "append", "--topic orders --partition 1 k v").code)
	}
	require.Equal(t, ok("orders/1 starts at offset 2\n"),
		at(t, s, "topic trim", "orders --partition 1 --before 2 --yes"))
	require.Equal(t, ok("orders/1 starts at offset 2\n"),
		at(t, s, "topic trim", "orders --partition 1 --before 0 --yes"), "these records were removed already")
	requireFailure(t, s, "remove records before offset 6 of orders/1 via HOST: invalid_offset",
		at(t, s, "topic trim", "orders --partition 1 --before 6 --yes"))
	require.Equal(t, ok(`{"topic":"orders","partition":1,"log_start_offset":5}`+"\n"),
		at(t, s, "topic trim", "orders --partition 1 --before end --yes --json"))
	require.Contains(t, at(t, s, "topic describe", "orders").stdout, "1          5      5    0 B\n")
	require.Equal(t, ok("default/0 starts at offset 0\n"), at(t, s, "topic trim", "default --before end --yes"))
	requireFailure(t, s, `topic "lost" does not exist`, at(t, s, "topic trim", "lost --before 1 --yes"))

	for args, want := range map[string]string{
		"orders --before 1 --yes":                       `missing: --partition or --all-partitions, because topic "orders" has 2 partitions`,
		"orders --before 1 -p 0 --all-partitions --yes": "--all-partitions",
		"orders --before x --yes":                       "--before x: must be an offset, or end for all records",
		"orders --yes":                                  "missing: --before",
		"orders --before 1":                             "missing: --yes, because trim can ask only if standard input is a terminal",
	} {
		got := at(t, s, "topic trim", args)
		require.Equal(t, exitUsage, got.code, args)
		require.Contains(t, got.stderr, want)
	}
}

func TestTrimAllPartitions(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{})
	require.Equal(t, exitOK, at(t, s, "topic create", "orders --partitions 3").code)
	for _, partition := range []string{"0", "2", "2", "2"} {
		require.Equal(t, exitOK, at(t, s, "append", "k v --topic orders --partition "+partition).code)
	}
	trim := func(before string) result {
		return at(t, s, "topic trim", "orders --all-partitions -y --before "+before)
	}
	requireFailure(t, s, "--before 4: no partition", trim("4"))
	const emptied = "orders/0 starts at offset 1\norders/1 starts at offset 0\n"
	require.Equal(t, ok(emptied+"orders/2 starts at offset 2\n"), trim("2"))
	require.Equal(t, ok("v\n"), at(t, s, "consume", "orders"))
	require.Equal(t, ok(emptied+"orders/2 starts at offset 3\n"), trim("end"))
}
