package conn

import (
	"io"
	"math/rand/v2"
	"net"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/storage/batch"
)

// Copied and uncopied bytes arrive in their order, wherever a chunk ends, and however much a write without a wait
// takes.
func TestSendKeepsOrder(t *testing.T) {
	random, data := rand.NewChaCha8([32]byte{}), make([]byte, 3*writeChunkBytes)
	_, _ = random.Read(data) // never fails
	r := rand.New(random)
	sizes := []int{
		0, 1, limit.MaxCopy, limit.MaxCopy + 1, limit.MaxCopy + 1, writeChunkBytes - batch.FrameSize, writeChunkBytes, len(data),
	}
	for round := range 60 {
		socket, client := net.Pipe()
		received := make(chan []byte)
		go func() {
			b, _ := io.ReadAll(client) // the comparison shows an error
			received <- b
		}()
		limits := limit.New(limit.Plan{Requests: 64 << 20, Request: 64 << 20})
		c := &Conn{
			server: &Server{Options: Options{Limits: limits}},
			socket: socket,
			stream: socket,
			Meter:  limits.NewMeter(""),
		}
		c.writeNonblocking = func(b []byte) (int, error) { return socket.Write(b[:min(len(b), r.IntN(2*len(b)+1))]) }
		require.NoError(t, c.Meter.Take(round%2*maxPooled))
		const maxUncopied = maxUncopiedBytes / limit.MaxCopy
		var want []byte
		for i := range r.IntN(3 * maxUncopied) {
			body := data[:sizes[r.IntN(len(sizes)-round%4)]]
			if round%3 == 0 {
				body = data[i:][:limit.MaxCopy+1]
			}
			require.NoError(t, c.SendBatch(uint64(i), -1, 7, body))
			require.Less(t, len(c.largeSlices), maxUncopied)
			want = append(batch.AppendFrame(want, uint64(i), 7, len(body)), body...)
		}
		last := data[:sizes[round%len(sizes)]]
		require.NoError(t, c.Send(last))
		require.Empty(t, c.largeSlices, "the caller releases the bodies now")
		require.NoError(t, c.Flush())
		c.HangUp()
		require.True(t, string(append(want, last...)) == string(<-received), "round %d", round)
	}
}

func TestLongResponseYields(t *testing.T) {
	limits, turns := limit.New(limit.Plan{Requests: 64 << 20, Request: 64 << 20}), 0
	c := &Conn{server: &Server{Options: Options{Limits: limits}}, Meter: limits.NewMeter("")} // its turn is over
	c.writeNonblocking = func(b []byte) (int, error) { return len(b), nil }
	c.Meter.BeforeWait = func() error {
		turns++
		return c.Pause()
	}
	for range limit.FlushBytes / limit.MaxCopy {
		require.Zero(t, turns, "a short response is not interrupted")
		require.NoError(t, c.SendBatch(0, -1, 7, make([]byte, limit.MaxCopy)))
	}
	require.Equal(t, 1, turns)
}
