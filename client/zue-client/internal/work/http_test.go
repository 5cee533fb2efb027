package work

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client/zue-client/internal/cli"
)

// Each interrupted response would use up a delivery of the job that it carries.
func TestHTTPCallOutlastsANarrowLink(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const bytesPerSecond = 200_000
		large := strings.Repeat("x", 20*bytesPerSecond)
		near, far := net.Pipe()
		var echo sync.WaitGroup
		defer echo.Wait()
		echo.Go(func() {
			defer far.Close()
			request, err := http.ReadRequest(bufio.NewReader(far))
			if err != nil {
				return
			}
			body, err := io.ReadAll(request.Body) // into the buffers of the network
			time.Sleep(20 * time.Second)
			fmt.Fprint(far, "HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n")
			for rest := strings.NewReader(string(body)); err == nil; time.Sleep(2 * time.Second) {
				_, err = io.CopyN(far, rest, bytesPerSecond/2)
			}
		})
		c := (&app{&cli.App{Timeout: cli.DefaultTimeout}}).newHTTPClient(cli.Server{Nodes: []string{"frozen:1", "narrow:1"}})
		defer c.close()
		c.transport.DialContext = func(_ context.Context, _, address string) (net.Conn, error) {
			if address == "frozen:1" {
				unread, _ := net.Pipe()
				return unread, nil
			}
			return near, nil
		}
		var got string
		require.NoError(t, c.call(t.Context(), httpCall{path: "/", body: large, response: &got}))
		require.Equal(t, len(large), len(got))
	})
}
