package kafka

import (
	"encoding/binary"
	"io"
	"maps"
	"net"
	"sync"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kbin"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/tests/harness"
)

// fetchProxy passes connections to a server, and notes the fetches on them. Each connection must fetch only one topic.
type fetchProxy struct {
	address string

	mu      sync.Mutex
	names   map[[16]byte]string    // of topics, by their ids
	fetches map[string]*fetchStats // by topic
}

// fetchStats describes the fetches of a topic.
type fetchStats struct {
	total     int
	hurried   int             // fetches that followed the previous one without a wait; a slow machine only lowers this number
	positions map[int32]int64 // the latest offset of each partition
}

// startFetchProxy starts a proxy, which ends with the test. By then, the server must have stopped.
func startFetchProxy(t *testing.T, server string) *fetchProxy {
	listener := harness.Listen(t)
	p := &fetchProxy{address: listener.Addr().String(), names: map[[16]byte]string{}, fetches: map[string]*fetchStats{}}
	var running sync.WaitGroup
	running.Go(func() {
		for {
			conn, err := listener.Accept()
			if err != nil {
				return
			}
			upstream, err := net.Dial("tcp", server)
			if err != nil {
				conn.Close()
				continue
			}
			running.Go(func() {
				defer conn.Close()
				_, _ = io.Copy(conn, upstream) // until either side closes
			})
			running.Go(func() {
				defer upstream.Close()
				p.readRequests(io.TeeReader(conn, upstream))
			})
		}
	})
	t.Cleanup(func() {
		listener.Close()
		running.Wait()
	})
	return p
}

// watch must be called for a topic before a client fetches it.
func (p *fetchProxy) watch(topic string, id [16]byte) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.names[id] = topic
	p.fetches[topic] = &fetchStats{positions: map[int32]int64{}}
}

func (p *fetchProxy) stats(topic string) fetchStats {
	p.mu.Lock()
	defer p.mu.Unlock()
	stats := *p.fetches[topic]
	stats.positions = maps.Clone(stats.positions)
	return stats
}

func (p *fetchProxy) readRequests(conn io.Reader) {
	const shortestWait = 50 * time.Millisecond
	stats := new(fetchStats) // kept between requests, because a fetch in a session need not name its topic
	var previous time.Time
	for {
		r, err := nextFetch(conn)
		if err != nil {
			return
		}
		p.mu.Lock()
		for _, topic := range r.Topics {
			if topic.Topic == "" {
				topic.Topic = p.names[topic.TopicID]
			}
			stats = p.fetches[topic.Topic]
			for _, partition := range topic.Partitions {
				stats.positions[partition.Partition] = partition.FetchOffset
			}
		}
		stats.total++
		if time.Since(previous) < shortestWait {
			stats.hurried++
		}
		p.mu.Unlock()
		previous = time.Now()
	}
}

// nextFetch reads requests until it finds a fetch.
func nextFetch(conn io.Reader) (*kmsg.FetchRequest, error) {
	for {
		var size uint32
		if err := binary.Read(conn, binary.BigEndian, &size); err != nil {
			return nil, err
		}
		frame := kbin.Reader{Src: make([]byte, size)}
		if _, err := io.ReadFull(conn, frame.Src); err != nil {
			return nil, err
		}
		if frame.Int16() != kmsg.Fetch.Int16() {
			continue
		}
		r := &kmsg.FetchRequest{Version: frame.Int16()}
		frame.Int32()          // correlation id
		frame.NullableString() // client id
		if r.IsFlexible() {
			kmsg.SkipTags(&frame)
		}
		return r, r.ReadFrom(frame.Src)
	}
}
