//go:build faults

package replication

import (
	"bufio"
	"bytes"
	"encoding/base64"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/tests/harness"
)

const streamHeader = "Accept: text/event-stream\r\n"

// httpRequest returns a request of the hostile user. headers is empty, or ends with a line break.
func httpRequest(route, headers, body string) []byte {
	credentials := base64.StdEncoding.EncodeToString([]byte(hostileUser + ":" + password))
	return fmt.Appendf(nil, "%s HTTP/1.1\r\nHost: localhost\r\nAuthorization: Basic %s\r\n%sContent-Length: %d\r\n\r\n%s", route, credentials, headers, len(body), body)
}

// askHTTP sends a request, and returns the status of its response, or 0.
func (c *kafkaConn) askHTTP(request []byte) int {
	c.send(request)
	if c.err != nil {
		return 0
	}
	var r *http.Response
	if r, c.err = http.ReadResponse(c.in, nil); c.err != nil {
		return 0
	}
	_, c.err = io.Copy(io.Discard, r.Body)
	return r.StatusCode
}

// logInHTTP returns connections that have logged in. They are closed when the test ends.
func logInHTTP(t *testing.T, n *node, connections int) []*kafkaConn {
	conns := make([]*kafkaConn, connections)
	for i := range conns {
		conns[i] = dialAnonymous(n)
		t.Cleanup(conns[i].close)
		require.Equal(t, http.StatusNotFound, conns[i].askHTTP(httpRequest("GET /none", "", "")), conns[i].err)
	}
	return conns
}

// floodHTTP sends a request on many connections, again and again for 3 s. Unless read is set, it sends it 20 times, and
// reads nothing.
func floodHTTP(t *testing.T, n *node, connections int, request []byte, read bool) {
	var calls sync.WaitGroup
	conns := logInHTTP(t, n, connections)
	end := time.Now().Add(3 * time.Second)
	for _, c := range conns {
		c.err = c.SetDeadline(end)
		calls.Go(func() {
			if !read {
				c.send(bytes.Repeat(request, 20))
				<-time.After(time.Until(end))
			}
			for read && c.err == nil {
				c.askHTTP(request)
			}
		})
	}
	calls.Wait()
}

// TestHTTPFloods is like TestFloods, on a follower, which also passes the appends on.
// It is not parallel, because the floods take all processors.
func TestHTTPFloods(t *testing.T) {
	s := newSiege(t)
	led := s.leader()
	n := s.nodes[slices.IndexFunc(s.nodes, func(n *node) bool { return n != led })]
	t.Run("5,000 streams", func(t *testing.T) { s.withstand(t, func() { followWithMany(t, n, 5000) }) })

	large := httpRequest("POST /v1/topics/t/records", "", `{"records":[{"value":"`+strings.Repeat("v", 9<<20)+`"}]}`)
	onMany(t, led, 1, repeat(produce("t", bomb())))
	require.Equal(t, http.StatusOK, logInHTTP(t, n, 1)[0].askHTTP(large))
	for _, f := range []struct {
		name        string
		connections int
		request     []byte
		read        bool
	}{
		{"5,000 streams that are never read", 5000,
			httpRequest("GET /v1/topics/t/records?offset=5", streamHeader, ""), false},
		{"batches that expand, and are never read", 200,
			httpRequest("GET /v1/topics/t/records?order=newest&offset=5", "", ""), false},
		{"searches in these batches", 200, httpRequest("GET /v1/topics/t/records?search=none", "", ""), true},
		{"streams of 10,000 partitions", 3000, httpRequest("GET /v1/topics/t-wide/records", streamHeader, ""), true},
		{"descriptions that are never read", 500, httpRequest("GET /v1/topics/t-wide", "", ""), false},
		{"the API's description, never read", 2000, httpRequest("GET /v1/openapi.json", "", ""), false},
		{"long headers", 3000,
			httpRequest("GET /v1/topics/t/records?from=end&wait=1m", strings.Repeat("a: b\r\n", 2500), ""), true},
		{"bodies that never end", 100, large[:len(large)-1], true},
		{"large appends", 100, large, true},
		{"bodies that expand", 100, httpRequest("POST /v1/topics/t/records", "", `{"records":[{"headers":[`+strings.Repeat("{},", 250_000)+`{}]}]}`), true},
	} {
		t.Run(f.name, func(t *testing.T) {
			s.withstand(t, func() { floodHTTP(t, n, f.connections, f.request, f.read) })
		})
	}
}

// followWithMany opens streams, appends a record, and checks that each stream gets it.
func followWithMany(t *testing.T, n *node, count int) {
	conns := logInHTTP(t, n, count+1)
	for _, c := range conns[1:] {
		c.err = c.SetDeadline(time.Now().Add(5 * clusterTimeout))
		c.send(httpRequest("GET /v1/topics/t/records", streamHeader, ""))
		require.NoError(t, awaitLine(c, "id: "))
	}
	require.NoError(t, conns[0].SetDeadline(time.Now().Add(clusterTimeout)))
	require.Equal(t, http.StatusOK,
		conns[0].askHTTP(httpRequest("POST /v1/topics/t/records", "", `{"records":[{"value":"for all"}]}`)))
	for _, c := range conns[1:] {
		require.NoError(t, awaitLine(c, `"for all"`))
	}
}

// awaitLine reads until the end of a line that contains a text.
func awaitLine(c *kafkaConn, text string) error {
	for line := []byte{}; c.err == nil && !bytes.Contains(line, []byte(text)); {
		line, c.err = c.in.ReadSlice('\n')
	}
	return c.err
}

// TestHTTPSpeed compares HTTP with Zue's protocol: 64 connections, each authenticated and with one record of 100 bytes
// in flight. Both clients send prepared bytes, so that they leave the processors to the servers.
func TestHTTPSpeed(t *testing.T) {
	harness.SkipUnlessMeasuring(t)
	for _, nodes := range []int{1, 3} {
		s := besiege(t, func(t *testing.T, flags ...string) *cluster { return newCluster(t, nodes, "", flags...) })
		require.NoError(t, s.root.Grant(t.Context(), "User:"+hostileUser, api.ACL{Permission: api.PermissionWrite, Pattern: "default"}))
		for _, name := range []string{"t", "default"} {
			topic, err := s.root.Topic(t.Context(), name)
			require.NoError(t, err)
			var native, web []float64
			for range 5 {
				native = append(native, measureRate(t, s.leader(), nativeAppender(t, topic.Partitions()[0].Number())))
				web = append(web, measureRate(t, s.leader(), httpAppender(name)))
			}
			slices.Sort(native)
			slices.Sort(web)
			t.Logf("%d nodes, topic %s: medians of %.0f appends/s with Zue's protocol, and %.0f with HTTP: %.2f", nodes,
				name, native[2], web[2], web[2]/native[2])
			assert.Greater(t, web[2], native[2]/2)
		}
		for _, n := range s.nodes {
			n.Stop()
		}
	}
}

// appender prepares a connection, and returns a function that appends a record and reports its success.
type appender func(net.Conn) func() bool

var speedValue = strings.Repeat("v", 100)

func nativeAppender(t *testing.T, partition uint32) appender {
	request, err := wire.PartitionAppendRequest{Partition: partition, Value: []byte(speedValue)}.AppendTo(nil)
	require.NoError(t, err)
	return func(c net.Conn) func() bool {
		require.NoError(t, wire.Authenticate(c, hostileUser, password))
		in := wire.NewDecoder(c, wire.MaxFrame)
		return func() bool {
			_, _ = c.Write(request) // Read fails, too
			f, err := in.Read()
			return err == nil && f.Type == wire.TypeAppendResponse
		}
	}
}

func httpAppender(topic string) appender {
	request := httpRequest("POST /v1/topics/"+topic+"/records", "", `{"records":[{"value":"`+speedValue+`"}]}`)
	return func(conn net.Conn) func() bool {
		c := &kafkaConn{Conn: conn, in: bufio.NewReader(conn)}
		return func() bool {
			c.send(request)
			return awaitLine(c, `{"offsets":`) == nil
		}
	}
}

// measureRate returns the appends per second of 64 connections during 2 s.
func measureRate(t *testing.T, n *node, prepare appender) float64 {
	const duration = 2 * time.Second
	var appends []func() bool
	for range 64 {
		c := dialAnonymous(n)
		defer c.close()
		require.NoError(t, c.err)
		appends = append(appends, prepare(c.Conn))
	}
	var count atomic.Int64
	var clients sync.WaitGroup
	end := time.Now().Add(duration)
	for _, appendOne := range appends {
		clients.Go(func() {
			for time.Now().Before(end) && assert.True(t, appendOne()) {
				count.Add(1)
			}
		})
	}
	clients.Wait()
	return float64(count.Load()) / duration.Seconds()
}
