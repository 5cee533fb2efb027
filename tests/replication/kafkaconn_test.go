package replication

import (
	"bufio"
	"encoding/binary"
	"io"
	"net"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"
)

// kafkaConn is a connection for hand-made requests of Kafka's protocol. After an error, its methods do nothing.
type kafkaConn struct {
	net.Conn
	in       *bufio.Reader
	clientID string
	err      error
}

// dialAnonymous connects without authenticating.
func dialAnonymous(n *node) *kafkaConn {
	c := &kafkaConn{}
	if c.Conn, c.err = net.Dial("tcp", n.Address()); c.err != nil {
		return c
	}
	c.in = bufio.NewReader(c.Conn)
	c.err = c.SetDeadline(time.Now().Add(clusterTimeout))
	return c
}

func (c *kafkaConn) close() {
	if c.Conn != nil {
		_ = c.Close()
	}
}

// encode returns the frame of a request.
func (c *kafkaConn) encode(r kmsg.Request) []byte {
	return kmsg.NewRequestFormatter(kmsg.FormatterClientID(c.clientID)).AppendRequest(nil, r, 1)
}

func (c *kafkaConn) send(b []byte) {
	if c.err == nil {
		_, c.err = c.Write(b)
	}
}

func (c *kafkaConn) size() int {
	var size uint32
	if c.err == nil {
		c.err = binary.Read(c.in, binary.BigEndian, &size)
	}
	return int(size)
}

// ask sends a request, and returns its response, which is empty after an error.
func (c *kafkaConn) ask(r kmsg.Request) kmsg.Response {
	c.send(c.encode(r))
	a, b := r.ResponseKind(), make([]byte, c.size())
	if c.err == nil {
		_, c.err = io.ReadFull(c.in, b)
	}
	if header := 4; c.err == nil {
		if a.IsFlexible() && a.Key() != int16(kmsg.ApiVersions) {
			header++
		}
		c.err = a.ReadFrom(b[header:])
	}
	return a
}
