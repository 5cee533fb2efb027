package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/iotest"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/wiretest"
)

// produceLines appends each line in its own request, so that a test can choose its result.
func produceLines(t *testing.T, s *wiretest.Server, stdin io.Reader, flags ...string) result {
	t.Helper()
	return runCommand(t.Context(), stdin,
		harness.ClientArgs("produce default --batch-bytes 1", s.Address(), flags...)...)
}

// onLines starts a server that calls action for each attempt to append a batch, with the number of its first line.
func onLines(t *testing.T, action func(line int) *wiretest.Action) *wiretest.Server {
	return wiretest.Start(t, wiretest.Options{Script: func(_ int, f wire.Frame) *wiretest.Action {
		if f.Type != wire.TypeBatchAppendRequest {
			return nil
		}
		m, err := wire.Parse[wire.BatchAppendRequest](f.Payload)
		require.NoError(t, err)
		h, err := batch.ParseHeader(m.Batches[0].Body)
		require.NoError(t, err)
		return action(int(h.BaseSequence) + 1)
	}})
}

func values(s *wiretest.Server) []string {
	var values []string
	for _, r := range s.Records() {
		values = append(values, string(r.Value))
	}
	return values
}

// numbers returns lines with the numbers 1 to n.
func numbers(n int) string {
	var b strings.Builder
	for i := range n {
		fmt.Fprintln(&b, i+1)
	}
	return b.String()
}

func TestProduceAppendsEveryLine(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		input          string
		want           []string
		stdout, stderr string
	}{
		{"", nil, "stored 0 records in default\n", ""},
		{"one\n", []string{"one"}, "stored 1 record in default/0, at offset 0\n", ""},
		{"\n\r\n\xff\x00\r\n \na\rb\n\ufefflast", []string{"\xff\x00", " ", "a\rb", "\ufefflast"},
			"stored 4 records in default/0, at offsets 0 to 3\n", "zue-client: skipped 2 empty lines\n"},
	} {
		s := wiretest.Start(t, wiretest.Options{ReplyChunk: 5})
		require.Equal(t, result{exitOK, c.stdout, c.stderr}, produceLines(t, s, iotest.OneByteReader(strings.NewReader(c.input))))
		require.Equal(t, c.want, values(s))
		require.Equal(t, ok(strings.Repeat("-1", len(c.want))), at(t, s, "consume", "default -f %K"))
		require.NotContains(t, at(t, s, "consume", "default -f %V").stdout, "-1", "an empty line is no tombstone")
	}
}

func TestProduceSpreadsLinesWithoutKeys(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{})
	for _, c := range []struct{ partitions, lines int }{{6, 6}, {6, 63_440}, {100, 63_440}, {1500, 30_000}} {
		name := fmt.Sprint("t", c.partitions, "-", c.lines)
		require.Equal(t, exitOK, at(t, s, "topic create", fmt.Sprint(name, " -p ", c.partitions)).code)
		require.Equal(t, ok(fmt.Sprintf("stored %d records in %d partitions of %s\n", c.lines, c.partitions, name)),
			lines(t, s, numbers(c.lines), "produce", name))
		require.True(t, ok(numbers(c.lines)) == at(t, s, "consume", name), "the order of the input")
		if c.partitions == 6 {
			require.InDelta(t, c.lines/6, len(s.RecordsOf(name, 5)), float64(c.lines/1000))
		}
	}
}

// Lines with keys go to the same partitions as single records, in their order.
func TestProduceWithKeys(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{})
	require.Equal(t, exitOK, lines(t, s, "lines\nsingle\n", "topic create", "--stdin", "-p", "4").code)
	var stdin strings.Builder
	for i := range 60 {
		fmt.Fprintf(&stdin, "k%d\tv%d\n", i%7, i)
		require.Equal(t, exitOK, at(t, s, "append", fmt.Sprintf("-t single k%d v%d", i%7, i)).code)
	}
	require.Equal(t, exitOK,
		lines(t, s, stdin.String(), "produce", "lines", "-K", `\t`, "--batch-bytes", "500", "-z", "lz4").code)
	for p := range 4 {
		require.Equal(t, s.RecordsOf("single", p), s.RecordsOf("lines", p))
	}
	require.Equal(t, exitOK,
		lines(t, s, "a::1::2\n::3\nnone\n", "produce", "default", "-K", "::", "-H", "x=1=2", "-H", "x=").code)
	require.Equal(t, ok("1 a 1::2 x=1=2,x=|0  3 x=1=2,x=|-1  none x=1=2,x=|"),
		lines(t, s, "", "consume", "default", "-f", "%K %k %v %h|"))

	require.Equal(t, exitOK, at(t, s, "topic create", "wide -p 1500").code)
	require.Equal(t, exitOK, lines(t, s, strings.ReplaceAll(numbers(5000), "\n", ":v\n"), "produce", "wide", "-K", ":").code, "more partitions than a request can have")
}

func TestProduceFiles(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{})
	path := filepath.Join(t.TempDir(), "file")
	for _, content := range []string{"", "\xff\n\x00\n", strings.Repeat("x", wire.MaxBatchBody-100)} {
		require.NoError(t, os.WriteFile(path, []byte(content), 0o600))
		require.Equal(t, exitOK, at(t, s, "produce", "default -k f --file "+path).code)
		require.True(t, ok(content) == at(t, s, "get", "default f -f %v"))
	}
	require.Equal(t, exitOK, at(t, s, "produce", "default -k f --file -").code)
	require.Equal(t, ok("1\n2\n3\n"), at(t, s, "get", "default f -f %v"))
	for _, size := range []int64{wire.MaxRecord, wire.MaxRecord + 1} {
		require.NoError(t, os.Truncate(path, size))
		requireFailure(t, s, path+": too long: a record must be smaller than 10 MiB",
			at(t, s, "produce", "default --file "+path))
		require.Equal(t, result{exitFailed, "", "zue-client: line 2: too long: a record must be smaller than 10 MiB\n"},
			firstLineOfError(lines(t, s, "one\n"+strings.Repeat("x", int(size))+"\nafter\n", "produce", "default")))
	}
	requireFailure(t, s, "no such file", at(t, s, "produce", "default --file "+path+"-lost"))
	require.Len(t, s.Records(), 6)

	require.Equal(t, exitOK, at(t, s, "topic create", "small max.message.bytes=1KiB").code)
	require.Equal(t, exitOK, lines(t, s, numbers(5000), "produce", "small").code)
}

func firstLineOfError(r result) result {
	r.stderr = strings.SplitAfter(r.stderr, "\n")[0]
	return r
}

func TestJSONRoundTrip(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{})
	require.Equal(t, exitOK, lines(t, s, "orders\ncopy\nmoved\n", "topic create", "--stdin", "-p", "4").code)
	c, err := client.Dial(t.Context(), []string{s.Address()}, client.Options{})
	require.NoError(t, err)
	defer c.Close()
	topic, err := c.Topic(t.Context(), "orders")
	require.NoError(t, err)
	body := batch.Append(nil, []client.Record{
		{Key: []byte("abc"), Timestamp: 0}, {Key: []byte{}, Value: []byte{}, Timestamp: -1},
		{
			Key:       []byte{0xff},
			Value:     []byte("\x00\n\xfe"),
			Timestamp: 1767607200005,
			Headers:   []batch.RecordHeader{{Key: []byte("h")}, {Key: []byte("h"), Value: []byte{0x80}}},
		},
	}, 0)
	_, err = topic.Partitions()[1].AppendBatch(t.Context(), client.Batch{Body: body, Checksum: batch.Checksum(body)})
	require.NoError(t, err)
	original := at(t, s, "consume", "orders --json").stdout
	require.Contains(t, original, `{"topic":"orders","partition":1,"offset":0,"timestamp":"1970-01-01T00:00:00.000Z","key":"abc","value":null,"headers":[]}`)
	require.Equal(t, result{exitOK,
		`{"topic":"copy","records":3,"partitions":[{"partition":1,"records":3,"first_offset":0,"last_offset":2}],"stored_lines":3,"unknown_lines":0}` + "\n",
		"zue-client: line 1 keeps partition 1, but new records with its key go to partition 3; --repartition lets the keys choose\n",
	}, lines(t, s, original, "produce", "copy", "--json"))
	require.Equal(t, ok(strings.ReplaceAll(original, "orders", "copy")), at(t, s, "consume", "copy --json"))
	require.Equal(t, exitOK, lines(t, s, original, "produce", "moved", "--json", "--repartition").code)
	require.Equal(t, ok("3"), at(t, s, "consume", "moved -k abc -f %p"))

	got := lines(t, s, original+"\n{\"key\":\"k\"}\n"+original, "produce", "default", "--json")
	require.Equal(t, exitFailed, got.code)
	require.Contains(t, got.stdout, `"stored_lines":3,"unknown_lines":0`)
	require.Equal(t, "zue-client: line 1 names partition 1, which topic \"default\" does not have; such records go to another partition\n"+
		"zue-client: skipped 1 empty line\n"+
		"zue-client: line 5: missing: \"value\"; for a tombstone, write \"value\":null\n"+
		"stored: lines 1 to 3 in default/0, at offsets 0 to 2\nnot stored: line 4 and later\n", got.stderr)
}

func TestJSONValues(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{})
	const order = `{"z": 12345678901234567890.10,"a":1}`
	input := strings.Join([]string{`{"value":` + order + `}`, `{"value":"[1,\n2]\n"}`, `{"value":"null"}`, `{"value":null}`, `{"value":"\"a\""}`}, "\n")
	require.Equal(t, exitOK, lines(t, s, input, "produce", "default", "--json").code)
	require.Equal(t, ok(order+"\n"), at(t, s, "consume", "default -n 1"))
	printed := at(t, s, "consume", "default --json --json-values").stdout
	require.Contains(t, printed, `"value":`+order)
	require.Equal(t, exitOK, at(t, s, "topic create", "copy -p 1").code)
	require.Equal(t, exitOK, lines(t, s, printed, "produce", "copy", "--json").code)
	require.Equal(t, at(t, s, "consume", "default -f %V:%v,"), at(t, s, "consume", "copy -f %V:%v,"))
}

// A batch stores the differences between its timestamps, which must fit into 64 bits.
func TestTimestampOverflow(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{})
	input := `{"value":"a","timestamp":1000}` + "\n" + `{"value":"b","timestamp":-9223372036854775808}`
	got := lines(t, s, input, "produce", "default", "--json", "--expect-offset", "0")
	require.Contains(t, got.stderr, "invalid timestamp -9223372036854775808: too far from 1000")
	require.NotContains(t, got.stderr, "versions")
}

func TestExpectOffset(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{})
	require.Equal(t, exitOK, at(t, s, "topic create", "orders -p 2").code)
	require.Equal(t, ok("stored 3 records in orders/1, at offsets 0 to 2\n"),
		at(t, s, "produce", "orders -p 1 --expect-offset 0 --batch-bytes 1"))
	requireFailure(t, s, "it ends at offset 3, not at 2\nstored: nothing\n",
		at(t, s, "produce", "orders -p 1 --expect-offset 2 --batch-bytes 1"))
	torn := io.MultiReader(strings.NewReader("4\n5\n"), iotest.ErrReader(errors.New("tape torn")))
	got := runCommand(t.Context(), torn, harness.ClientArgs("produce orders -p 1 --expect-offset 3", s.Address())...)
	require.Contains(t, got.stderr, "tape torn\nstored: nothing\n")
	require.Len(t, s.RecordsOf("orders", 1), 3)
	for args, want := range map[string]string{
		"--expect-offset 0": "needs --partition or --key", "--tombstone": "--tombstone: needs --key", "--repartition": "needs --json",
		"--json -k 1": "--json and --key cannot", "--file f -K :": "--key-separator and --file cannot", `-K \n`: "must be a part of a line",
		"-H a": "must be key=value", "-z zip": "must be none, gzip", "--batch-bytes 0": "must be between 1 and 8MiB", "-p -1": "must be 0 or more",
	} {
		got := at(t, s, "produce", "orders "+args)
		require.Equal(t, exitUsage, got.code, args)
		require.Contains(t, got.stderr, want)
	}
}

// Each line is stored once, whichever attempts are lost or refused.
func TestProduceRetries(t *testing.T) {
	t.Parallel()
	attempts := 0
	faults := []*wiretest.Action{
		{ApplyAndHang: true},
		{Hang: true},
		wiretest.Refuse(wire.CodeInsufficientISR, ""),
		wiretest.Refuse(wire.CodeReplicationTimeout, ""),
	}
	s := onLines(t, func(int) *wiretest.Action {
		if attempts++; attempts%13 == 0 {
			return faults[attempts/13%len(faults)]
		}
		return nil
	})
	require.Equal(t, exitOK, at(t, s, "topic create", "orders -p 3").code)
	got := lines(t, s, numbers(600), "produce", "orders", "--batch-bytes", "200", "--timeout", "1m")
	require.Equal(t, ok("stored 600 records in 3 partitions of orders\n"), got)
	require.Equal(t, ok(numbers(600)), at(t, s, "consume", "orders"))
}

// After a refusal, no later line is stored, also if it is in flight, or is for another partition.
func TestProduceLeavesNoGap(t *testing.T) {
	t.Parallel()
	for _, keys := range [][]string{{"21"}, {"21", "abc"}} { // in partitions 0 and 1
		s := wiretest.Start(t, wiretest.Options{})
		require.Equal(t, exitOK, at(t, s, "topic create", "orders -p 2 max.message.bytes=1000").code)
		var stdin strings.Builder
		for i := range 20 {
			fmt.Fprintf(&stdin, "%s:%d%s\n", keys[i%len(keys)], i+1, strings.Repeat(" ", 2000*map[int]int{6: 1}[i]))
		}
		got := lines(t, s, stdin.String(), "produce", "orders", "-K", ":", "--batch-bytes", "1")
		require.Equal(t, exitFailed, got.code)
		require.Regexp(t, `\nstored: lines 1 to 6 in .*\nnot stored: line 7 and later\n`, got.stderr)
		require.Equal(t, ok(numbers(6)), at(t, s, "consume", "orders"))
	}
}

func TestProduceReportsUnknownLines(t *testing.T) {
	t.Parallel() // it waits for the timeout
	s := onLines(t, func(line int) *wiretest.Action {
		if line > 1 {
			return &wiretest.Action{Ignore: true}
		}
		return nil
	})
	got := produceLines(t, s, strings.NewReader(numbers(100)), "--timeout", "5s")
	require.Equal(t, cli.ExitMaybeApplied, got.code)
	require.Contains(t, got.stderr, "no response for 5s: append to "+s.Address()+": may have been appended")
	require.Contains(t, got.stderr,
		"\nstored: line 1 in default/0, at offset 0\nunknown: lines 2 to 6\nnot stored: line 7 and later\n")
}

func TestInputThatCannotBeRead(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{})
	// The input fails in the middle of the second line, which must not be appended.
	stdin := io.MultiReader(strings.NewReader("one\nha"), iotest.ErrReader(errors.New("tape torn")))
	require.Equal(t, result{exitFailed, "", "zue-client: line 2: tape torn\n" +
		"stored: line 1 in default/0, at offset 0\nnot stored: line 2 and later\n"}, produceLines(t, s, stdin))
	require.Equal(t, []string{"one"}, values(s))
}

// openInput returns standard input that has some text, and does not end.
func openInput(t *testing.T, text string) *os.File {
	stdin, source, err := os.Pipe()
	require.NoError(t, err)
	t.Cleanup(func() { _, _ = source.Close(), stdin.Close() })
	_, err = source.WriteString(text)
	require.NoError(t, err)
	return stdin
}

func TestInterruptStopsReadingAndReports(t *testing.T) {
	t.Parallel()
	ctx, interrupt := context.WithCancel(t.Context())
	s := onLines(t, func(int) *wiretest.Action {
		interrupt()
		return nil
	})
	got := runCommand(ctx, openInput(t, "one\ntwo\nha"), harness.ClientArgs("produce default", s.Address())...)
	require.Equal(t, result{exitFailed, "", "zue-client: interrupted\nstored: lines 1 to 2 in default/0, at offsets 0 to 1\nnot stored: line 3 and later\n"}, got)
	for _, args := range [][]string{{"produce", "default"}, {"append", "k", "v"}, {"consume", "default"}} {
		got := runCommand(ctx, strings.NewReader("line\n"), harness.ClientArgs(args[0], s.Address(), args[1:]...)...)
		require.Equal(t, exitFailed, got.code)
		require.Contains(t, got.stderr, "interrupted")
	}
	require.Equal(t, []string{"one", "two"}, values(s))
}

// TestRefusalWhileWaitingForInput checks that the program ends although standard input stays open.
func TestRefusalWhileWaitingForInput(t *testing.T) {
	t.Parallel()
	s := onLines(t, func(int) *wiretest.Action { return wiretest.Refuse(wire.CodeLogFull, "") })
	requireFailure(t, s, "append to HOST: not appended: log_full\nstored: nothing\nnot stored: line 1 and later\n",
		produceLines(t, s, openInput(t, "one\n")))
}

// Without a majority, the request for a producer id fails like an append. But no record was sent.
func TestProduceWithoutProducerID(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{Script: func(_ int, f wire.Frame) *wiretest.Action {
		if f.Type == wire.TypeProducerRequest {
			return wiretest.Refuse(wire.CodeQuorumFailed, "the records may be in the log")
		}
		return nil
	}})
	got := runOn(t, s.Port())("one\n", "produce default --timeout 1s")
	require.Equal(t, exitFailed, got.code)
	require.NotContains(t, got.stderr, "may be in the log")
	require.NotContains(t, got.stderr, "check the end of the log")
}
