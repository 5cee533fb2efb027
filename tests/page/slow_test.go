//go:build console

package page

import (
	"fmt"
	"io"
	"net"
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/server/zuetest"
)

func TestSlowRequests(t *testing.T) {
	t.Parallel()
	address := zuetest.Start(t).Addrs()[0]
	b := newBrowser(t, address, "")
	const traceparent, body = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01", `{"records":[{"value":"v"}]}`
	c, err := net.Dial("tcp", address)
	require.NoError(t, err)
	defer c.Close()
	_, err = fmt.Fprintf(c, "POST /v1/topics/default/records HTTP/1.1\r\nHost: localhost\r\nUser-Agent: <i>shop</i>\r\n"+
		"Traceparent: %s\r\nContent-Type: application/json\r\nContent-Length: %d\r\nExpect: 100-continue\r\n\r\n",
		traceparent, len(body))
	require.NoError(t, err)
	_, err = c.Read(make([]byte, 100))
	require.NoError(t, err)
	<-time.After(time.Second) // the server is waiting for the body
	_, err = io.WriteString(c, body)
	require.NoError(t, err)

	b.click("Slow requests")
	b.fill("main [type=search]", "4bf92f35")
	b.see("#list tbody", "client", "http POST /v1/topics/{topic}/records", "topic default", traceparent, "<i>shop</i>")
	b.seeNo("#list i")
	b.checkLayout("slow-requests")
}

func TestSlowRequestsSayWhatIsMissing(t *testing.T) {
	t.Parallel()
	b := startCluster(t).browseThrough(func(w http.ResponseWriter, r *http.Request, next http.Handler) {
		if r.URL.Path != "/v1/cluster/slow-requests" {
			next.ServeHTTP(w, r)
			return
		}
		_, _ = io.WriteString(w, `{"requests":[],"nodes":[{"node":1,"threshold_ms":250,"total":9,"left_out":7},
			{"node":2,"threshold_ms":0,"error":"it has not responded"}]}`) // else the test fails
	})
	b.open("slow")
	b.see("main", "Node 1 has left out 7 of its 9 slow requests", "node 2 are missing: it has not responded")
}
