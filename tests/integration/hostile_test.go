package integration

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"regexp"
	"slices"
	"strconv"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/tests/harness"
)

// memory returns the server's private memory in bytes, without mapped files.
func (s *server) memory() int64 {
	s.t.Helper()
	b, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", s.Cmd.Process.Pid))
	require.NoError(s.t, err)
	m := regexp.MustCompile(`RssAnon:\s+(\d+) kB`).FindSubmatch(b)
	require.NotNil(s.t, m)
	n, err := strconv.ParseInt(string(m[1]), 10, 64)
	require.NoError(s.t, err)
	return n << 10
}

// attack sends malformed or expensive requests until the connection breaks.
type attack func(c net.Conn, rng *rand.Rand)

// attacks are the attacks of TestHostileClients. The first record of the log has 10 MiB.
var attacks = map[string]attack{
	"random bytes": func(c net.Conn, rng *rand.Rand) {
		b := make([]byte, 4096)
		for i := range b {
			b[i] = byte(rng.Uint32())
		}
		_, _ = c.Write(b)
		_, _ = c.Read(b)
	},
	"large incomplete frames": func(c net.Conn, _ *rand.Rand) {
		frame := appendFrame(nil, make([]byte, 10<<20-9))
		_, _ = c.Write(frame[:len(frame)-1])
		_, _ = c.Read(frame)
	},
	"huge lengths": func(c net.Conn, rng *rand.Rand) {
		b := binary.LittleEndian.AppendUint32(nil, rng.Uint32())
		_, _ = c.Write(append(b, 1, 2, 3))
		_, _ = c.Read(b)
	},
	"half a header": func(c net.Conn, _ *rand.Rand) {
		_, _ = c.Write([]byte{9, 0})
		_, _ = c.Read(make([]byte, 1))
	},
	"large reads whose responses are never read": func(c net.Conn, _ *rand.Rand) {
		for {
			if _, err := c.Write(bytes.Repeat(readFrame(0), 1000)); err != nil {
				return
			}
		}
	},
	"small appends whose responses are never read": func(c net.Conn, _ *rand.Rand) {
		for {
			if _, err := c.Write(bytes.Repeat(appendFrame(nil, []byte("x")), 1000)); err != nil {
				return
			}
		}
	},
	"blocking fetches": flood(wire.FetchRequest{
		MaxBytes: 1 << 31, MinBytes: 1 << 31, WaitMillis: 1 << 31, Partitions: make([]wire.FetchPartition, 1),
	}),
	"fetches of many small batches": flood(wire.FetchRequest{MaxBytes: 1 << 31, Partitions: partitions(1, 1000)}),
	"blocking fetches of small batches": flood(wire.FetchRequest{
		MaxBytes: 1 << 31, MinBytes: 1 << 31, WaitMillis: 1 << 31, Partitions: partitions(1, 1000),
	}),
	"fetches in order": flood(wire.FetchRequest{
		MaxBytes: 1 << 31, InOrder: true, Partitions: partitions(1, 1000),
	}),
	"fetches of unknown partitions": flood(wire.FetchRequest{
		MaxBytes: 1 << 31, Partitions: partitions(1_000_000, wire.MaxFetchPartitions),
	}),
	"refused changes": floodCalls(api.ChangeTopics, api.TopicChanges{Changes: slices.Repeat([]api.TopicChange{{Op: api.DeleteTopic}}, 7000)}),
	"descriptions of large topics": floodCalls(api.LookUpTopics, api.TopicLookup{
		Usage: true, Names: slices.Repeat([]string{"large"}, 100),
	}),
	"half closed": func(c net.Conn, _ *rand.Rand) {
		_, _ = c.Write(appendFrame(nil, []byte("y"))[:5])
		_ = c.(*net.TCPConn).CloseWrite()
		_, _ = c.Read(make([]byte, 100))
	},
}

// flood returns an attack that repeats a request, and never reads the responses.
func flood(m interface{ AppendTo([]byte) []byte }) attack {
	return func(c net.Conn, _ *rand.Rand) {
		for b := m.AppendTo(nil); ; {
			if _, err := c.Write(b); err != nil {
				return
			}
		}
	}
}

func floodCalls[A, R any](op api.Op[A, R], argument A) attack {
	m, err := op.Request(argument)
	if err != nil {
		panic(err)
	}
	return flood(m)
}

// partitions returns count partitions with consecutive numbers.
func partitions(first uint32, count int) []wire.FetchPartition {
	list := make([]wire.FetchPartition, count)
	for i := range list {
		list[i].Partition = first + uint32(i)
	}
	return list
}

// fillTopic creates the topic "large", and appends 100 small batches to each of its first 1,000 partitions.
func fillTopic(t *testing.T, addr string) {
	c, err := client.Dial(t.Context(), []string{addr}, client.Options{})
	require.NoError(t, err)
	require.NoError(t, c.CreateTopics(t.Context(), wire.MaxFetchPartitions, "large"))
	topic, err := c.Topic(t.Context(), "large")
	require.NoError(t, err)
	small, err := client.EncodeBatch([]client.Record{{Value: []byte("v")}}, 0)
	require.NoError(t, err)
	batches := make([]client.PartitionBatch, wire.MaxAppendBatches)
	for i, p := range topic.Partitions()[:len(batches)] {
		batches[i] = client.PartitionBatch{Partition: p, Batch: small}
	}
	for range 100 {
		_, err = c.AppendAtomic(t.Context(), batches...)
		require.NoError(t, err)
	}
	require.NoError(t, c.Close())
}

// TestHostileClients runs 325 hostile clients next to a well-behaved one. The server's memory must stay below the
// bound: its --max-memory. Without a limit for large requests, it would be twice as much.
func TestHostileClients(t *testing.T) {
	t.Parallel()
	const each, bound = 25, 250 << 20
	s := startServer(t, t.TempDir(), "--sync", "never", "--max-memory", "256MiB")
	good := s.dial()
	large := make([]byte, 10<<20-9)
	_, err := good.append(nil, large)
	require.NoError(t, err)

	fillTopic(t, s.Address())

	var wg sync.WaitGroup
	var conns []net.Conn
	for name, run := range attacks {
		for i := range each {
			c, err := net.Dial("tcp", s.Address())
			require.NoError(t, err, name)
			conns = append(conns, c)
			wg.Go(func() { run(c, rand.New(rand.NewPCG(uint64(i), 0))) })
		}
	}
	var most int64
	begin, slowest := time.Now(), time.Duration(0)
	for i := 0; time.Since(begin) < 3*time.Second; i++ {
		start := time.Now()
		value := fmt.Appendf(nil, "good %d", i)
		offset, err := good.append(nil, value)
		require.NoError(t, err)
		_, got := good.read(offset)
		require.Equal(t, value, got)
		slowest = max(slowest, time.Since(start))
		most = max(most, s.memory())
	}
	t.Logf("%d hostile clients: at most %d MiB, slowest append and read %s", each*len(attacks), most>>20, slowest)
	if !harness.HasRaceDetector() { // its shadow memory multiplies what the server uses
		require.Less(t, most, int64(bound))
	}
	for _, c := range conns {
		_ = c.Close()
	}
	wg.Wait()
	require.NoError(t, good.Close())
	require.NoError(t, s.End(syscall.SIGTERM))
}

// TestIdleConnections opens 10,000 connections, or as many as the limit on open files allows.
// The test is not parallel, because it can take nearly all file descriptors of the process.
func TestIdleConnections(t *testing.T) {
	var limit syscall.Rlimit
	require.NoError(t, syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit))
	// At startup Go raises the soft limit to the hard limit, here and in the server.
	n := int(min(limit.Cur-600, 10_000))
	s := startServer(t, t.TempDir())
	before := s.memory()
	for range n {
		c, err := net.Dial("tcp", s.Address())
		require.NoError(t, err)
		defer c.Close()
	}
	// The last connection gets a response, so all others have been accepted, too.
	c := s.dial()
	_, err := c.append(nil, []byte("x"))
	require.NoError(t, err)
	each := (s.memory() - before) / int64(n)
	t.Logf("%d idle connections: %d bytes each", n, each)
	if !harness.HasRaceDetector() {
		require.Less(t, each, int64(24<<10))
	}
	require.NoError(t, s.End(syscall.SIGTERM))
}

// TestConnectionsLeaveDescriptors opens more connections than the server has file descriptors. It needs some to start
// segments, and to map them.
func TestConnectionsLeaveDescriptors(t *testing.T) {
	t.Parallel()
	for name, flags := range map[string][]string{"default": nil, "limit above ulimit": {"--max-connections", "5000"}} {
		t.Run(name, func(t *testing.T) {
			n := newLargeNode(t, t.TempDir(), flags...)
			n.start()
			p := n.partitions("default")[0]
			dial := func(first string) net.Conn {
				c, err := net.Dial("tcp", n.Address())
				require.NoError(t, err)
				t.Cleanup(func() { _ = c.Close() })
				_, _ = c.Write([]byte(first)) // the server may have refused the connection
				return c
			}
			for range 250 {
				_, err := dial("GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n").Read(make([]byte, 1))
				require.NoError(t, err)
			}
			for range 1100 {
				dial("")
			}
			n.Await(`connection refused: too many connections|cannot accept a connection`)
			for range 3 {
				_, err := p.Append(t.Context(), nil, make([]byte, 900<<10))
				require.NoError(t, err)
			}
			require.NotContains(t, n.Log.String(), "too many open files")
		})
	}
}
