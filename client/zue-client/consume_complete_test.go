package main

import (
	"fmt"
	"net"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	zueserver "github.com/zue-log/zue/server"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/tests/harness/tiered"
)

// Trimmed records stay in the files for a while, even in the same batch as readable ones.
func TestConsumeAllOmitsTrimmedRecords(t *testing.T) {
	t.Parallel()
	port, _ := startServer(t, "a", "b")
	run := runOn(t, port)
	require.Equal(t, exitOK, run("", "topic create orders").code)
	for i, codec := range []string{"none", "gzip"} {
		require.Equal(t, exitOK, run("1\n2\n3\n", "produce orders -z "+codec).code)
		require.Equal(t, exitOK, run("", fmt.Sprint("topic trim orders --yes --before ", 3*i+2)).code)
		require.Equal(t, ok("a\nb\n3\n"), run("", "consume --all"), codec)
	}
	require.Equal(t, exitOK, run("", "topic trim default --yes --before 1").code)
	require.Equal(t, ok("1:b 5:3 "), run("", `consume --all --last 3 -f %o:%v\x20`))
	require.Equal(t, exitOK, run("", "topic trim orders --yes --before end").code)
	require.Equal(t, ok("b\n"), run("", "consume --all"))
}

func TestConsumeAllFailsWithoutTieredRecords(t *testing.T) {
	t.Parallel()
	var o zueserver.MemberOptions
	o.Backup.Bucket = bucket.Dir{Path: t.TempDir()}
	_, port, err := net.SplitHostPort(tiered.Start(t, o, 1).Addr().String())
	require.NoError(t, err)
	run := runOn(t, port)
	require.Equal(t, exitOK, run("", "topic create local").code)
	require.Equal(t, exitOK, run("new\n", "produce local").code)
	for _, args := range []string{"", "--follow", "--since 1h", "--last 2", "--from 0"} {
		got := run("", "consume --all "+args)
		require.Equal(t, result{exitFailed, "", got.stderr}, got, args)
		require.Contains(t, got.stderr, "name the topics instead")
	}
	require.Equal(t, ok("new\n"), run("", "consume --all --last 1"))
	require.Equal(t, ok("new\n"), run("", "consume --all --from 1"))
}

// A group that has lost records gets the others, but the command fails, once.
func TestConsumeFailsAfterSkippingRecords(t *testing.T) {
	t.Parallel()
	port, _ := startServer(t, "a", "b", "c")
	run := runOn(t, port)
	commitOffset(t, port, "billing", 1)
	require.Equal(t, exitOK, run("", "topic trim default --yes --before 2").code)
	got := run("", "consume default --group billing")
	require.Equal(t, result{exitFailed, "c\n", got.stderr}, got)
	require.Contains(t, got.stderr, "skipped offset 1 of default/0")
	require.Equal(t, ok(""), run("", "consume default --group billing"))
}

// Producers disagree on the partition of a key: librdkafka puts "ann" into partition 3 of 6, and Java into partition 2.
func TestTombstoneReachesEachPartitionWithTheKey(t *testing.T) {
	_, runAs := startWithUsers(t)
	run := func(stdin, line string) result { return runAs(stdin, line+" --user root") }
	require.Equal(t, exitOK, run("", "topic create people -p 6 cleanup.policy=compact").code)
	// deletes stores the key in partitions 3 and 5, runs a command, and returns the partitions of the new tombstones.
	deletes := func(stdin, line string) string {
		t.Helper()
		require.Equal(t, exitOK, run("", "topic trim people --all-partitions --before end --yes").code)
		require.Equal(t, exitOK, run("old\n", "produce people --key ann -p 5").code)
		require.Equal(t, exitOK, run("Oslo\n", "produce people --key ann -p 3").code)
		require.Equal(t, exitOK, run("Rome\n", "produce people --key bob -p 0").code)
		got := runAs(stdin, line)
		require.Equal(t, exitOK, got.code, got.stderr)
		var partitions []string
		for p := range 6 {
			partitions = append(partitions, run("", "consume people -f %p --filter value==null -p "+fmt.Sprint(p)).stdout)
		}
		return strings.Join(partitions, "")
	}
	require.Equal(t, "235", deletes("", "produce people --key ann --tombstone --user root"))
	require.Contains(t, run("", "get people ann").stderr, "was deleted")
	require.Equal(t, "1235", deletes(`{"key":"ann","value":"v","partition":1}`+"\n"+`{"key":"ann","value":null}`,
		"produce people --json --user root"))

	require.Equal(t, exitOK, run("", "grant ann write people").code)
	require.Equal(t, "012345", deletes("", "produce people --key ann --tombstone --user ann"))
	const null = `{"key":"ann","value":null}`
	require.Equal(t, "012345", deletes(null, "produce people --json --user ann"))
	require.Equal(t, exitOK, run("", "topic create jobs -p 6").code)
	require.Equal(t, exitOK, run("", "grant ann write jobs").code)
	require.Equal(t, exitOK, runAs(null, "produce jobs --json --user ann").code)
	require.Equal(t, "2", run("", "consume jobs -f %p").stdout, "without compaction, a copy is a duplicate")

	require.Equal(t, "3", deletes("", "produce people --key ann --tombstone -p 3 --user root"))
	got := run("", "get people ann")
	require.Equal(t, result{exitOK, "old\n", got.stderr}, got)
	require.Contains(t, got.stderr, "people/5 still has a value")
}
