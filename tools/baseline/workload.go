package main

import (
	"bufio"
	"encoding/binary"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/zue-log/zue/net/wire"
)

// workload is one benchmark scenario, in which clients append or read single records as fast as they can.
type workload struct {
	name    string
	clients int
	window  int  // requests in flight on each connection
	reads   bool // it reads random records instead of appending
}

// workloads lists the benchmark scenarios. The columns are the name, the number of clients, the requests in flight per
// client, and whether the clients read instead of appending.
var workloads = []workload{
	{"append, 1 client", 1, 1, false},
	{"append, 64 clients", 64, 1, false},
	{"append, pipelined", 1, 1024, false},
	{"read, 1 client", 1, 1, true},
	{"read, 64 clients", 64, 1, true},
}

// measure runs the workload against s for the time given by -duration.
func (w workload) measure(s *server) (result, error) {
	before, err := s.cpuTimeWhenIdle()
	if err != nil {
		return result{}, err
	}
	began := time.Now()
	var clients errgroup.Group
	var total atomic.Uint64
	for range w.clients {
		clients.Go(func() error {
			n, err := w.runClient(s, began.Add(*duration))
			total.Add(n)
			return err
		})
	}
	if err := clients.Wait(); err != nil {
		return result{}, err
	}
	if !w.reads {
		s.records += total.Load()
	}
	records, elapsed := float64(total.Load()), time.Since(began)
	after, err := s.cpuTimeWhenIdle()
	return result{rate: records / elapsed.Seconds(), cpu: float64((after - before).Microseconds()) / records}, err
}

// runClient opens a connection and keeps up to w.window requests in flight until the deadline. It sends at least one
// request, even if the deadline has passed, and returns the number of responses.
func (w workload) runClient(s *server, deadline time.Time) (responses uint64, err error) {
	conn, err := net.Dial("tcp", s.address)
	if err != nil {
		return 0, err
	}
	defer conn.Close()
	in, value := bufio.NewReaderSize(conn, 64<<10), make([]byte, *size)
	var requests, response []byte
	for inFlight := 0; ; inFlight-- {
		// Refill the window only when all buffered responses have been read, so that one write carries many requests.
		if responses == 0 || in.Buffered() == 0 && time.Now().Before(deadline) {
			for requests = requests[:0]; inFlight < w.window; inFlight++ {
				if requests, err = w.appendRequest(requests, s, value); err != nil {
					return responses, err
				}
			}
			if _, err := conn.Write(requests); err != nil {
				return responses, err
			}
		}
		if inFlight == 0 {
			return responses, nil
		}
		if response, err = readResponse(in, response); err != nil {
			return responses, err
		}
		responses++
	}
}

// appendRequest encodes the workload's next request, a read or an append, at the end of dst.
func (w workload) appendRequest(dst []byte, s *server, value []byte) ([]byte, error) {
	if w.reads {
		return wire.ReadRequest{Offset: rand.Uint64N(s.records)}.AppendTo(dst), nil
	}
	return wire.AppendRequest{Value: value}.AppendTo(dst)
}

// readResponse reads one frame into buffer, which it may grow. An error response is an error.
func readResponse(in *bufio.Reader, buffer []byte) ([]byte, error) {
	header, err := in.Peek(wire.HeaderSize)
	if err != nil {
		return nil, err
	}
	length := wire.HeaderSize + int(binary.LittleEndian.Uint32(header))
	frame := slices.Grow(buffer[:0], length)[:length]
	if _, err := io.ReadFull(in, frame); err != nil {
		return nil, err
	}
	if length == wire.HeaderSize || wire.Type(frame[wire.HeaderSize]) == wire.TypeError {
		return nil, fmt.Errorf("the server has responded %q", frame)
	}
	return frame, nil
}
