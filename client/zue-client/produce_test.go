package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"testing"
	"testing/iotest"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/tests/wiretest"
)

// appendLines appends each line in its own request, so that a test can choose its result.
func appendLines(t *testing.T, s *wiretest.Server, stdin io.Reader, flags ...string) result {
	t.Helper()
	return runCommand(t.Context(), stdin, append([]string{"append", "127.0.0.1", s.Port(), "--stdin", "--batch-bytes", "1"}, flags...)...)
}

func values(s *wiretest.Server) []string {
	var values []string
	for _, r := range s.Records() {
		values = append(values, string(r.Value))
	}
	return values
}

func TestStdinAppendsEveryLine(t *testing.T) {
	for _, c := range []struct {
		name, input string
		want        []string
		plain, json string
	}{
		{"empty", "", nil, "", `{"records":0,"first_offset":null,"last_offset":null}`},
		{"one", "one\n", []string{"one"}, "0 0\n", `{"records":1,"first_offset":0,"last_offset":0}`},
		{"no line feed at the end", "one\ntwo", []string{"one", "two"}, "0 1\n", `{"records":2,"first_offset":0,"last_offset":1}`},
		{"empty lines", "\n\none\n\n", []string{"", "", "one", ""}, "0 3\n", `{"records":4,"first_offset":0,"last_offset":3}`},
		{"carriage returns", "one\r\n\r\n", []string{"one\r", "\r"}, "0 1\n", `{"records":2,"first_offset":0,"last_offset":1}`},
		{"any bytes", "\xff\x00\n-\n", []string{"\xff\x00", "-"}, "0 1\n", `{"records":2,"first_offset":0,"last_offset":1}`},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := wiretest.Start(t, wiretest.Options{ReplyChunk: 5})
			require.Equal(t, ok(c.plain), appendLines(t, s, strings.NewReader(c.input)))
			require.Equal(t, c.want, values(s))
			for _, r := range s.Records() {
				require.Nil(t, r.Key)
			}
			s = wiretest.Start(t, wiretest.Options{})
			require.Equal(t, ok(c.json+"\n"), appendLines(t, s, iotest.OneByteReader(strings.NewReader(c.input)), "--json"))
			require.Equal(t, c.want, values(s))
		})
	}
}

func TestStdinFromAFile(t *testing.T) {
	const records = 10_000
	var input strings.Builder
	var want []string
	for i := range records {
		want = append(want, fmt.Sprintf("line %d", i))
		input.WriteString(want[i] + "\n")
	}
	path := t.TempDir() + "/input"
	require.NoError(t, os.WriteFile(path, []byte(input.String()), 0o600))
	f, err := os.Open(path)
	require.NoError(t, err)
	defer f.Close()
	require.EqualValues(t, input.Len(), sizeOf(f))
	s := wiretest.Start(t, wiretest.Options{})
	s.Append(nil, []byte("before"))
	require.Equal(t, ok("1 10000\n"), appendLines(t, s, f))
	require.Equal(t, want, values(s)[1:])
	require.Zero(t, sizeOf(f))
	require.EqualValues(t, -1, sizeOf(strings.NewReader("")))
}

func TestStdinLinesUpToAFrame(t *testing.T) {
	full := strings.Repeat("x", wire.MaxRecord)
	s := wiretest.Start(t, wiretest.Options{})
	require.Equal(t, ok("0 2\n"), appendLines(t, s, strings.NewReader(full+"\nshort\n"+full)))
	require.Len(t, s.Records()[0].Value, wire.MaxRecord)
	require.Len(t, s.Records()[2].Value, wire.MaxRecord)

	for _, end := range []string{"", "\n", "\nafter\n"} {
		s = wiretest.Start(t, wiretest.Options{})
		got := appendLines(t, s, strings.NewReader("one\ntwo\n"+full+"x"+end))
		require.Equal(t, result{exitFailed, "", "zue-client: line 3 is too long: the largest record has 10485751 bytes\n" +
			"stored: lines 1 to 2, at offsets 0 to 1\nnot stored: line 3 and later\n"}, got)
		require.Equal(t, []string{"one", "two"}, values(s))
	}
}

func TestStdinServerHangsUpMidway(t *testing.T) {
	s := wiretest.Start(t, wiretest.Options{Script: func(n int, f wire.Frame) *wiretest.Action {
		if n == 3 {
			return &wiretest.Action{ApplyAndHang: true}
		}
		return nil
	}})
	got := appendLines(t, s, strings.NewReader(strings.Repeat("line\n", 100_000)))
	require.Equal(t, exitFailed, got.code)
	require.Empty(t, got.stdout)
	require.Contains(t, got.stderr, "zue-client: line 4: append to "+s.Address()+": may have been appended: ")
	// How many lines were on their way is a matter of timing.
	require.Regexp(t, `\nstored: lines 1 to 3, at offsets 0 to 2\nunknown: line(s 4 to \d+| 4)\nnot stored: line \d+ and later\nhint: `, got.stderr)
}

func TestStdinServerRefusesALine(t *testing.T) {
	s := wiretest.Start(t, wiretest.Options{Script: func(n int, f wire.Frame) *wiretest.Action {
		if n >= 2 {
			return wiretest.Refuse(wire.CodeInsufficientISR, "1 of 2")
		}
		return nil
	}})
	got := appendLines(t, s, strings.NewReader("1\n2\n3\n4\n"))
	require.Equal(t, result{exitFailed, "", "zue-client: line 3: append to " + s.Address() + ": not appended: insufficient_isr: 1 of 2\n" +
		"stored: lines 1 to 2, at offsets 0 to 1\nnot stored: line 3 and later\n" +
		"hint: start more nodes, and try again; \"zue-client status\" shows which are up\n"}, got)
}

func TestStdinServerStalls(t *testing.T) {
	t.Parallel() // it waits for the timeout
	s := wiretest.Start(t, wiretest.Options{Script: func(n int, f wire.Frame) *wiretest.Action {
		if n >= 1 {
			return &wiretest.Action{Ignore: true}
		}
		return nil
	}})
	got := appendLines(t, s, strings.NewReader("1\n2\n3\n"), "--timeout", "5s")
	require.Equal(t, exitFailed, got.code)
	require.Contains(t, got.stderr, "no answer for 5s: line 2: append to "+s.Address())
	require.Contains(t, got.stderr, "\nstored: line 1, at offset 0\nunknown: lines 2 to 3\nnot stored: line 4 and later\n")
}

func TestStdinThatCannotBeRead(t *testing.T) {
	s := wiretest.Start(t, wiretest.Options{})
	// The input fails in the middle of the second line, which must not be appended.
	stdin := io.MultiReader(strings.NewReader("one\nha"), iotest.ErrReader(errors.New("tape torn")))
	got := appendLines(t, s, stdin)
	require.Equal(t, result{exitFailed, "", "zue-client: line 2: tape torn\n" +
		"stored: line 1, at offset 0\nnot stored: line 2 and later\n"}, got)
	require.Equal(t, []string{"one"}, values(s))
}

func TestInterruptStopsReadingAndReports(t *testing.T) {
	appended := make(chan struct{}, 1)
	s := wiretest.Start(t, wiretest.Options{Script: func(n int, f wire.Frame) *wiretest.Action {
		if n == 1 {
			appended <- struct{}{}
		}
		return nil
	}})
	stdin, source, err := os.Pipe()
	require.NoError(t, err)
	defer stdin.Close()
	defer source.Close() // the program waits for more input
	ctx, interrupt := context.WithCancel(t.Context())
	got := make(chan result)
	go func() {
		got <- runCommand(ctx, stdin, "append", "127.0.0.1", s.Port(), "--stdin", "--batch-bytes", "1")
	}()
	_, err = source.WriteString("one\ntwo\nha")
	require.NoError(t, err)
	<-appended
	interrupt()
	require.Equal(t, result{exitFailed, "", "zue-client: interrupted\n" +
		"stored: lines 1 to 2, at offsets 0 to 1\nnot stored: line 3 and later\n"}, <-got)
	require.Equal(t, []string{"one", "two"}, values(s))
}

// TestRefusalWhileWaitingForInput checks that the program ends although standard input stays open.
func TestRefusalWhileWaitingForInput(t *testing.T) {
	s := wiretest.Start(t, wiretest.Options{Script: func(n int, f wire.Frame) *wiretest.Action {
		return wiretest.Refuse(wire.CodeLogFull, "")
	}})
	stdin, source, err := os.Pipe()
	require.NoError(t, err)
	defer stdin.Close()
	defer source.Close()
	_, err = source.WriteString("one\n")
	require.NoError(t, err)
	got := appendLines(t, s, stdin)
	require.Equal(t, exitFailed, got.code)
	require.Contains(t, got.stderr, "line 1: append to "+s.Address()+": not appended: log_full\nstored: no line\nnot stored: line 1 and later\n")
}

func TestInterruptBeforeAnything(t *testing.T) {
	s := wiretest.Start(t, wiretest.Options{})
	ctx, interrupt := context.WithCancel(t.Context())
	interrupt()
	for _, args := range [][]string{{"--stdin"}, {"k", "v"}} {
		got := runCommand(ctx, strings.NewReader("line\n"), append([]string{"append", "127.0.0.1", s.Port()}, args...)...)
		require.Equal(t, exitFailed, got.code)
		require.Contains(t, got.stderr, "interrupted")
	}
	require.Empty(t, s.Records())
}

func TestTallyReports(t *testing.T) {
	stored, not, maybe := error(nil), client.ErrNotApplied, client.ErrMaybeApplied
	for _, c := range []struct {
		outcomes []error
		want     string
	}{
		{nil, "stored: no line\nnot stored: line 1 and later"},
		{[]error{stored}, "stored: line 1, at offset 10\nnot stored: line 2 and later"},
		{[]error{stored, stored, maybe, maybe, not},
			"stored: lines 1 to 2, at offsets 10 to 11\nunknown: lines 3 to 4\nnot stored: line 5 and later"},
		{[]error{maybe}, "stored: no line\nunknown: line 1\nnot stored: line 2 and later"},
		{[]error{stored, not, stored, maybe, stored, not},
			"stored: line 1, at offset 10\npartly stored: lines 2 to 5 (stored 2, not stored 1, unknown 1)\nnot stored: line 6 and later"},
	} {
		var tally tally
		for i, err := range c.outcomes {
			tally.add(uint64(10+i), 5, err)
		}
		require.Equal(t, c.want, tally.report())
	}
}

func TestLineReader(t *testing.T) {
	long := strings.Repeat("x", 70_000) // longer than the reader's buffer
	r := newLineReader(strings.NewReader(long+"\n"+long[1:]), 70_000)
	line, size, err := r.next()
	require.NoError(t, err)
	require.Equal(t, long, string(line))
	require.Equal(t, 70_001, size)
	line, size, err = r.next()
	require.NoError(t, err)
	require.Equal(t, long[1:], string(line))
	require.Equal(t, 69_999, size)
	_, _, err = r.next()
	require.Equal(t, io.EOF, err)
}

func BenchmarkAppendLines(b *testing.B) {
	s := wiretest.Start(b, wiretest.Options{Script: func(_ int, f wire.Frame) *wiretest.Action {
		m, err := wire.Parse[wire.BatchAppendRequest](f.Payload)
		require.NoError(b, err)
		h, err := batch.ParseHeader(m.Batches[0].Body)
		require.NoError(b, err)
		return &wiretest.Action{Reply: wire.BatchAppendResponse{Batches: []wire.AppendedBatch{{Count: uint32(h.Count)}}}.AppendTo(nil)}
	}})
	const records = 100_000
	input := strings.Repeat(strings.Repeat("x", 127)+"\n", records)
	b.ReportAllocs()
	b.SetBytes(int64(len(input)))
	for b.Loop() {
		got := runCommand(b.Context(), strings.NewReader(input), "append", "127.0.0.1", s.Port(), "--stdin")
		if got.code != exitOK {
			b.Fatal(got.stderr)
		}
	}
	b.ReportMetric(float64(b.N)*records/b.Elapsed().Seconds(), "records/s")
}
