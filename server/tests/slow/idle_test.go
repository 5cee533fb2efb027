package slow_test

import (
	"context"
	"net"
	"net/http"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/servertest"
)

// On the fake clock, only waits take time.
func TestLongPollsAreNotSlow(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		connect, s := servertest.StartInBubble(t)
		web := servertest.NewAPI(t, "localhost")
		dial := func(context.Context, string, string) (net.Conn, error) { return connect(), nil }
		web.Client = &http.Client{Transport: &http.Transport{DialContext: dial, DisableKeepAlives: true}}
		const wait = 2 * time.Second
		join := kmsg.NewPtrJoinGroupRequest()
		join.Group, join.ProtocolType, join.SessionTimeoutMillis, join.RebalanceTimeoutMillis = "c", "any", 6000, 6000
		join.Protocols = []kmsg.JoinGroupRequestProtocol{{Name: "any"}}
		join.Version = 3
		joinGroup := func() { servertest.AskKafka[*kmsg.JoinGroupResponse](t, connect(), join) }
		polls := map[string]func(){
			"kafka Fetch": func() { servertest.AskKafka[*kmsg.FetchResponse](t, connect(), servertest.IdleFetch(wait)) },
			"kafka JoinGroup": func() {
				joinGroup()
				joinGroup() // waits for the first member, which does not join again
			},
			"zue fetch": func() {
				servertest.PeerOn(t, connect()).FetchSeveral(wire.FetchRequest{
					WaitMillis: 2000, MinBytes: 1, MaxBytes: 1000, Partitions: []wire.FetchPartition{{}},
				})
			},
			"http GET /v1/topics/{topic}/records":  func() { web.Page("/v1/topics/default/records?wait=2") },
			"http POST /v1/queues/{group}/receive": func() { web.Receive("default", 1, "2") },
		}
		for request, poll := range polls {
			began := time.Now()
			poll()
			require.GreaterOrEqual(t, time.Since(began), wait, request)
		}
		synctest.Wait()
		log := s.Broker.Limits.Slow
		require.Empty(t, log.Latest(1).Requests)
		for _, h := range log.Latencies() {
			require.Less(t, h.SumSeconds, 0.1, h.Request)
			if h.Count > 0 {
				delete(polls, h.Protocol+" "+h.Request)
			}
		}
		require.Empty(t, polls, "each has a histogram: %v", log.Latencies())

		// A pause within a request is the client's, and one between requests is nobody's.
		c := connect()
		p := servertest.PeerOn(t, c)
		p.Append("first")
		time.Sleep(wait)
		frame := servertest.SingleRecord{Value: "second"}.AppendTo(nil)
		_, err := c.Write(frame[:6])
		require.NoError(t, err)
		time.Sleep(time.Second)
		_, err = c.Write(frame[6:])
		require.NoError(t, err)
		p.Offset()
		synctest.Wait()
		requests := log.Latest(1).Requests
		require.Len(t, requests, 1)
		require.Equal(t, "client", requests[0].Cause)
		require.EqualValues(t, 1000, requests[0].Causes.Client)

		web.Want(http.StatusNotFound, "GET /v1/invented", "")
		metrics := web.Want(http.StatusOK, "GET /metrics", "")
		require.Contains(t, metrics, `zue_request_duration_seconds_count{protocol="zue",request="append"} 2`)
		require.Contains(t, metrics, `zue_request_duration_seconds_count{protocol="http",request="other"} 1`)
		require.Contains(t, metrics, `zue_slow_requests_total{cause="client"} 1`)
	})
}
