package main

import (
	"context"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/scram"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/server/zuetest"
	"github.com/zue-log/zue/tests/harness"
)

// transactionServer is a server with the topic orders, which has two partitions.
type transactionServer struct {
	t    *testing.T
	port string
}

func startTransactionServer(t *testing.T) transactionServer {
	port, _ := startServer(t)
	s := transactionServer{t, port}
	require.Equal(t, exitOK, s.run("topic create", "orders", "--partitions", "2").code)
	return s
}

// run runs a command. Its deadline is shorter than the wait of a fetch.
func (s transactionServer) run(command string, args ...string) result {
	ctx, cancel := context.WithTimeout(s.t.Context(), 8*time.Second)
	defer cancel()
	return runCommand(ctx, nil, harness.ClientArgs(command, "127.0.0.1:"+s.port, args...)...)
}

// begin begins a transaction, and appends each value to partition 0 of a topic, in its own batch. It returns a function
// that ends it.
func (s transactionServer) begin(id, topic string, values ...string) (end func(kgo.TransactionEndTry) error) {
	c, err := kgo.NewClient(kgo.SeedBrokers("127.0.0.1:"+s.port), kgo.TransactionalID(id), kgo.TransactionTimeout(time.Hour),
		kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.ProducerBatchCompression(kgo.NoCompression()),
		kgo.ProducerLinger(0))
	require.NoError(s.t, err)
	s.t.Cleanup(c.Close)
	require.NoError(s.t, c.BeginTransaction())
	for _, v := range values {
		require.NoError(s.t, c.ProduceSync(s.t.Context(), &kgo.Record{Topic: topic, Value: []byte(v)}).FirstErr())
	}
	return func(how kgo.TransactionEndTry) error { return c.EndTransaction(s.t.Context(), how) }
}

func TestTransactionCommands(t *testing.T) {
	t.Parallel()
	s := startTransactionServer(t)
	require.Equal(t, ok("id  age  timeout  partitions\n"), s.run("transaction list"))
	endStuck := s.begin("stuck", "orders", "x")
	time.Sleep(2 * time.Millisecond)
	endOther := s.begin("other", "default", "a")
	require.Regexp(t, `\nstuck +\d+s +1h +orders/0\nother +\d+s +1h +default/0\n$`, s.run("transaction list").stdout)
	require.NoError(t, endOther(kgo.TryCommit))
	require.Regexp(t,
		`^{"id":"stuck","age_ms":\d+,"timeout_ms":3600000,"partitions":{"orders":\[0\]},"may_abort":true,"started_ms":\d+}\n$`,
		s.run("transaction list", "--json").stdout)

	require.Equal(t, result{exitFailed, "", "zue-client: transactional id \"other\" has no open transaction\n"},
		s.run("transaction abort", "other"))
	require.Equal(t, result{exitFailed, "", "zue-client: transactional id \"none\" does not exist\n"},
		s.run("transaction abort", "none"))
	require.Equal(t, ok("aborted the transaction of stuck\n"), s.run("transaction abort", "stuck"))
	require.Error(t, endStuck(kgo.TryCommit))
	require.Equal(t, ok(""), s.run("transaction list", "--json"))
	require.Equal(t, ok(""), s.run("consume", "orders"))
}

var transactionHint = regexp.MustCompile(`^zue-client: an open transaction holds back .*\n`)

func withoutTransactionHint(r result) result {
	r.stderr = transactionHint.ReplaceAllString(r.stderr, "")
	return r
}

// requireReadable checks that all readers get these values from partition 0 of a topic, and then end.
func (s transactionServer) requireReadable(topic string, values ...string) {
	t := s.t
	t.Helper()
	ctx, cancel := cli.WithStallTimeout(t.Context(), 8*time.Second) // shorter than the wait of a fetch
	defer cancel()
	eachFetch := func() error {
		ctx.Progress()
		return nil
	}
	c, err := client.Dial(ctx, []string{"127.0.0.1:" + s.port}, client.Options{})
	require.NoError(t, err)
	defer c.Close()
	found, err := c.Topic(ctx, topic)
	require.NoError(t, err)
	ends, err := found.EndOffsets(ctx)
	require.NoError(t, err)
	logEnd, err := c.Log().EndOffset(ctx)
	require.NoError(t, err)
	st, err := c.Status(ctx)
	require.NoError(t, err)
	_, err = c.HashAt(ctx, st.CommittedOffset-1) // "cluster verify" also compares the entries that readers do not get
	require.NoError(t, err)
	want := strings.Join(values, "")
	for _, maxBytes := range []int{1, 1 << 20} {
		for name, tail := range map[string]*client.Tail{
			"topic": found.Tail(nil, client.TailOptions{To: ends, MaxBytes: maxBytes, Waiting: eachFetch}),
			"log":   c.Log().Tail(0, client.TailOptions{To: []uint64{logEnd}, MaxBytes: maxBytes, Waiting: eachFetch}),
		} {
			got := ""
			for tail.Next(ctx) {
				got += fmt.Sprintf("%.10s", tail.Record().Value)
			}
			require.NoError(t, tail.Err(), "%s, %d bytes", name, maxBytes)
			require.Equal(t, want, got, "%s, %d bytes", name, maxBytes)
			require.NoError(t, tail.Close())
		}
	}
	consumed := s.run("consume", topic, "--format", "%v")
	if st.Transactions.Open > 0 {
		consumed = withoutTransactionHint(consumed)
	}
	require.Equal(t, ok(want), consumed)
	target := startTransactionServer(t)
	args := []string{topic, "--from", "127.0.0.1:" + s.port, "--as", "copy"}
	copied := target.run("topic copy", args...)
	if st.Transactions.Open > 0 {
		require.Equal(t, exitFailed, copied.code)
		require.Contains(t, copied.stderr, "nothing was copied: an open transaction holds back")
		copied = target.run("topic copy", append(args, "--allow-incomplete")...)
		require.Regexp(t, `^(zue-client: an open transaction holds back .*: they were not copied\n)+$`, copied.stderr)
		copied.stderr = ""
	}
	require.Equal(t, ok("created topic copy with "+units.Count(len(values), "record")+"\n"), copied)
}

// Commands about a whole topic must not take its last stable offset for its end offset.
func TestCommandsBehindAnOpenTransaction(t *testing.T) {
	t.Parallel()
	s := startTransactionServer(t)
	require.NotContains(t, s.run("status").stdout, "transaction")
	end := s.begin("stuck", "orders", "open")
	require.Equal(t, ok("1\n"), s.run("append", "--topic", "orders", "--partition", "0", "-", "plain"))
	require.Regexp(t, `\nopen transactions: 1; the oldest, "stuck", began \d+s ago\n`, s.run("status").stdout)
	require.Contains(t, s.run("topic describe", "orders").stdout,
		"an open transaction holds back offsets 0 to 1 of partition 0\n")
	require.Contains(t, s.run("topic describe", "orders", "--json").stdout, `"last_stable_offset":0,"end_offset":2,`)
	const hint = "zue-client: an open transaction holds back the records of orders/0 from offset 0 on: see \"zue-client transaction list\"\n"
	require.Equal(t, result{exitOK, "", hint}, s.run("consume", "orders"))
	require.Equal(t, result{exitOK, "", hint}, s.run("consume", "orders", "--group", "g"))
	require.Contains(t, s.run("get", "orders", "key").stderr, hint)
	require.Equal(t, ok(""), s.run("consume", "orders", "--partition", "1"))
	require.Equal(t, ok(""), s.run("consume", "orders", "--partition", "0", "--to", "0"))
	require.Equal(t, exitOK, s.run("topic trim", "orders", "--partition", "0", "--before", "end", "--yes").code)
	require.NoError(t, end(kgo.TryCommit))
	require.Contains(t, s.run("topic describe", "orders", "--json").stdout,
		`"log_start_offset":2,"last_stable_offset":2,"end_offset":2,"bytes"`)
}

func TestReadersSeeOnlyCommittedTransactions(t *testing.T) {
	t.Parallel()
	long := slices.Repeat([]string{strings.Repeat("x", 30_000)}, 100) // longer than a fetch
	for _, topic := range []string{"default", "orders"} {
		t.Run(topic, func(t *testing.T) {
			s := startTransactionServer(t)
			run := func(command string, args ...string) result {
				return s.run(command, append(args, "--topic", topic, "--partition", "0")...)
			}
			consume := func(args ...string) result {
				return s.run("consume", append(args, topic, "--partition", "0")...)
			}
			end := s.begin("first", topic, long...)
			s.requireReadable(topic)
			require.NoError(t, end(kgo.TryAbort))
			s.requireReadable(topic)
			require.Contains(t, run("read", "0").stderr, "record_not_found")

			require.Equal(t, exitOK, s.run("topic create", "control-entry").code)
			require.NoError(t, s.begin("committed", topic, "a")(kgo.TryCommit))
			end = s.begin("open", topic, "b")
			require.NoError(t, s.begin("aborted", topic, long...)(kgo.TryAbort))
			require.Equal(t, exitOK, run("append", "-", "c").code) // at offset 202
			s.requireReadable(topic, "a")
			require.Equal(t, ok("a\n"), run("read", "100"))
			require.Contains(t, run("read", "101").stderr, "a transaction is still open")
			require.Equal(t, ok("c\n"), run("read", "202"))
			for _, offset := range []string{"101", "202"} {
				require.Equal(t, ok(""), withoutTransactionHint(consume("--from", offset)))
			}

			tailed := make(chan result, 2)
			go func() { tailed <- withoutTransactionHint(consume("--follow", "--from", "202", "--count", "1")) }()
			go func() { tailed <- s.run("consume", "--all", "--follow", "--format", `%t/%p: %v\n`, "--count", "3") }()
			time.Sleep(100 * time.Millisecond)
			require.Empty(t, tailed)
			require.NoError(t, end(kgo.TryCommit))
			all := fmt.Sprintf("%s/0: a\n%[1]s/0: b\n%[1]s/0: c\n", topic)
			require.ElementsMatch(t, []result{ok("c\n"), ok(all)}, []result{<-tailed, <-tailed})

			require.NoError(t, s.begin("last", topic, long...)(kgo.TryAbort))
			s.requireReadable(topic, "a", "b", "c")
			require.Equal(t, ok(""), consume("--from", "110", "--to", "120"))
			require.Equal(t, ok(""), consume("--from", "250"))
		})
	}
}

func TestGroupLagWithOpenTransaction(t *testing.T) {
	t.Parallel()
	s := startTransactionServer(t)
	appendValues(t, s.port, "a")
	end := s.begin("open", "default", "b", "c")
	require.Contains(t, s.run("group reset", "billing", "default", "--to", "2", "--create").stderr, "and its end, 1")
	commitOffset(t, s.port, "billing", 2) // as a reader of uncommitted records may
	require.Contains(t, s.run("group describe", "billing", "--json").stdout,
		`"offset":2,"end_offset":3,"lag":1,`)
	for _, c := range []struct{ to, want string }{
		{"earliest", `"offset":0,"end_offset":3,"lag":3,`},
		{"2100-01-01", `"offset":1,"end_offset":3,"lag":2,`},
		{"latest", `"offset":1,"end_offset":3,"lag":2,`},
	} {
		require.Equal(t, exitOK, s.run("group reset", "billing", "default", "--to", c.to).code)
		require.Contains(t, s.run("group describe", "billing", "--json").stdout, c.want)
	}
	require.Contains(t, s.run("group list", "--json").stdout, `"lag":2}`)
	require.Contains(t, s.run("group describe", "billing", "--json").stdout, `"blocked":2,"blocked_by":"open"`)
	require.NoError(t, end(kgo.TryCommit))
	require.Contains(t, s.run("group list", "--json").stdout, `"lag":2}`)
	require.NotContains(t, s.run("group describe", "billing", "--json").stdout, "blocked")
}

// With --follow, an open transaction holds back the later records of all partitions that are read. Without --follow, it
// holds back only its partitions.
func TestConsumeInOrderWithTransactions(t *testing.T) {
	t.Parallel()
	s := startTransactionServer(t)
	appendValues(t, s.port, "1")
	require.NoError(t, s.begin("aborted", "orders", "x", "y")(kgo.TryAbort))
	require.NoError(t, s.begin("committed", "orders", "2")(kgo.TryCommit))
	require.NoError(t, s.begin("aborted", "orders", "z")(kgo.TryAbort))
	appendValues(t, s.port, "3")
	end := s.begin("open", "orders", "4")
	appendValues(t, s.port, "5")
	require.Equal(t, ok("1\n2\n3\n5\n"), withoutTransactionHint(s.run("consume", "orders", "default")))
	require.Equal(t, ok("2\n"), withoutTransactionHint(s.run("consume", "orders", "--last", "1")))
	following := follow(t, "127.0.0.1:"+s.port, "orders default")
	following.await("1\n2\n3\n")
	require.NoError(t, end(kgo.TryCommit))
	following.await("1\n2\n3\n4\n5\n")
	following.interrupt()
	require.Equal(t, exitOK, <-following.code)
	require.Regexp(t, transactionHint.String()+"$", following.stderr.String())

	require.NoError(t, s.begin("aborted", "orders", "last")(kgo.TryAbort))
	require.Equal(t, ok("2\n4\n"), s.run("consume", "orders", "--group", "g"))
	require.Contains(t, s.run("group list", "--json").stdout, `"lag":0}`)
}

// startWithUsers starts a server with the administrator root and the user ann, who has no permissions. Both have the
// password userPassword.
func startWithUsers(t *testing.T) (address string, run func(stdin, line string) result) {
	address = zuetest.Start(t, zuetest.User("root", userPassword), zuetest.User("ann", userPassword)).Addrs()[0]
	file := filepath.Join(t.TempDir(), "password")
	require.NoError(t, os.WriteFile(file, []byte(userPassword), 0o600))
	t.Setenv("ZUE_PASSWORD_FILE", file)
	_, port, err := net.SplitHostPort(address)
	require.NoError(t, err)
	return address, runOn(t, port)
}

const userPassword = "a password"

func TestListMentionsHiddenTransactions(t *testing.T) {
	address, run := startWithUsers(t)
	require.Equal(t, ok(""), run("", "transaction list --json --user ann"))
	c, err := kgo.NewClient(kgo.SeedBrokers(address), kgo.TransactionalID("secret"), kgo.TransactionTimeout(time.Hour),
		kgo.SASL(scram.Auth{User: "root", Pass: userPassword}.AsSha256Mechanism()))
	require.NoError(t, err)
	defer c.Close()
	require.NoError(t, c.BeginTransaction())
	require.NoError(t, c.ProduceSync(t.Context(), &kgo.Record{Topic: "default"}).FirstErr())

	got := run("", "transaction list --user ann")
	require.Equal(t, exitOK, got.code)
	require.Contains(t, got.stderr, "the user may not describe")
	require.NotContains(t, got.stdout+got.stderr, "secret")
	require.Empty(t, run("", "transaction list --user root").stderr)
}

func TestConsumeAllDoesNotEndAtAnOpenTransaction(t *testing.T) {
	t.Parallel()
	s := startTransactionServer(t)
	end := s.begin("open", "orders", "a")
	require.Equal(t, exitOK, s.run("append", "-", "b").code)
	got := s.run("consume", "--all", "--timeout", "1s")
	require.Equal(t, exitFailed, got.code)
	require.Contains(t, got.stderr, "an open transaction holds back")
	require.NoError(t, end(kgo.TryCommit))
	require.Equal(t, ok("a\nb\n"), s.run("consume", "--all"))
}
