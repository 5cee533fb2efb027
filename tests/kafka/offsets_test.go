package kafka

import (
	"context"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/tests/harness"
)

// TestOffsetsNeverGoBack commits rising offsets, and reads them from all nodes, while a leader stalls, a leader is
// killed, and all nodes are killed. No read may return less than was acknowledged or read before it began.
func TestOffsetsNeverGoBack(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	ctx, cancel := context.WithCancel(t.Context())
	var tasks sync.WaitGroup
	defer tasks.Wait()
	defer cancel()
	var acknowledged, read atomic.Int64
	check := func(conn io.ReadWriter) error {
		least := max(acknowledged.Load(), read.Load())
		got, err := fetchOffset(conn, "g")
		if err == nil && least > 0 {
			assert.GreaterOrEqual(t, got, least)
			read.Store(got)
		}
		return err
	}
	var committing sync.Mutex
	tasks.Go(func() {
		repeat(ctx, c.servers, func(conn io.ReadWriter) error {
			committing.Lock()
			defer committing.Unlock()
			err := commitOffset(conn, "g", acknowledged.Load()+1)
			if err == nil {
				acknowledged.Add(1)
			}
			return err
		})
	})
	tasks.Go(func() { repeat(ctx, c.servers, check) })
	awaitRead := func(n int64) {
		harness.AwaitCount(t, "commits", n, read.Load)
	}
	awaitRead(50)
	leader := c.leader()
	conn := dial(t, c.servers[leader])
	_ = check(conn) // the leader has accepted the connection
	c.nodes[leader].Signal(syscall.SIGSTOP)
	awaitRead(acknowledged.Load() + 50)
	_ = check(waking{conn, func() { c.nodes[leader].Signal(syscall.SIGCONT) }}) // a refusal is right

	for _, victims := range [][]int{{c.leader()}, {0, 1, 2}} {
		for _, i := range victims {
			c.nodes[i].Kill()
		}
		for _, i := range victims {
			c.nodes[i].Start()
		}
		func() {
			committing.Lock() // a new commit would hide the loss of the last one
			defer committing.Unlock()
			c.eventually("the offset", func(context.Context) error {
				conn, err := net.Dial("tcp", c.servers[c.leader()])
				if err != nil {
					return err
				}
				defer conn.Close()
				return check(conn)
			})
		}()
		awaitRead(acknowledged.Load() + 50)
	}
}

// waking is a connection that wakes its server when the request has been sent.
type waking struct {
	net.Conn
	wake func()
}

func (w waking) Write(b []byte) (int, error) {
	defer w.wake()
	return w.Conn.Write(b)
}

// repeat repeats a request until ctx ends. After an error, it continues with the next server.
func repeat(ctx context.Context, servers []string, request func(io.ReadWriter) error) {
	ticks := time.Tick(5 * time.Millisecond)
	for i := 0; ctx.Err() == nil; i++ {
		<-ticks
		conn, err := net.Dial("tcp", servers[i%len(servers)])
		if err != nil {
			continue
		}
		for ctx.Err() == nil && conn.SetDeadline(time.Now().Add(2*time.Second)) == nil && request(conn) == nil {
			<-ticks
		}
		conn.Close()
	}
}

// commitOffset commits an offset in the topic "default".
func commitOffset(conn io.ReadWriter, group string, offset int64) error {
	a, err := ask(conn, &kmsg.OffsetCommitRequest{Version: 7, Group: group, Generation: -1, Topics: []kmsg.OffsetCommitRequestTopic{
		{Topic: "default", Partitions: []kmsg.OffsetCommitRequestTopicPartition{{Offset: offset}}},
	}})
	if err != nil {
		return err
	}
	return kerr.ErrorForCode(a.(*kmsg.OffsetCommitResponse).Topics[0].Partitions[0].ErrorCode)
}

// fetchOffset returns the offset of commitOffset.
func fetchOffset(conn io.ReadWriter, group string) (int64, error) {
	a, err := ask(conn, &kmsg.OffsetFetchRequest{
		Version: 1, Group: group, Topics: []kmsg.OffsetFetchRequestTopic{{Topic: "default", Partitions: []int32{0}}},
	})
	if err != nil {
		return 0, err
	}
	p := a.(*kmsg.OffsetFetchResponse).Topics[0].Partitions[0]
	return p.Offset, kerr.ErrorForCode(p.ErrorCode)
}
