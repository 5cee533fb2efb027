//go:build upgrade

package upgrade

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"os/exec"
	"strings"
	"time"

	"github.com/zue-log/zue/tests/harness"
)

// object is a JSON object in a request.
type object = map[string]any

// request is a request of the HTTP API.
type request struct {
	method, path string
	token        string // if empty, the request is made by adminUser
	body         any    // is sent as JSON, unless it is nil
	result       any    // receives the response: an io.Writer, a pointer for JSON, or nil
}

// sender sends a request to some node.
type sender = func(context.Context, request) error

// problem is an error response of the HTTP API.
type problem struct {
	Status       int    `json:"status"`
	Detail       string `json:"detail"`
	MaybeApplied bool   `json:"maybe_applied"`
}

func (p *problem) Error() string { return fmt.Sprintf("status %d: %s", p.Status, p.Detail) }

// send sends a request to a node, once.
func (c *cluster) send(ctx context.Context, n *node, r request) error {
	ctx, cancel := context.WithTimeout(ctx, harness.Timeout)
	defer cancel()
	var body bytes.Buffer
	if r.body != nil {
		if err := json.NewEncoder(&body).Encode(r.body); err != nil {
			return err
		}
	}
	message, err := http.NewRequestWithContext(ctx, r.method, "https://"+n.Address()+r.path, &body)
	if err != nil {
		return err
	}
	if r.token == "" {
		message.SetBasicAuth(adminUser, password)
	} else {
		message.Header.Set("Authorization", "Bearer "+r.token)
	}
	response, err := c.http.Do(message)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if err := decodeResponse(response, r.result); err != nil {
		return fmt.Errorf("%s %s on node %d: %w", r.method, r.path, n.ID, err)
	}
	return nil
}

func decodeResponse(response *http.Response, result any) error {
	text, err := io.ReadAll(response.Body)
	if err != nil {
		return err
	}
	if response.StatusCode >= http.StatusBadRequest {
		p := new(problem)
		if err := json.Unmarshal(text, p); err != nil {
			return fmt.Errorf("%s: %s", response.Status, text)
		}
		return p
	}
	switch result := result.(type) {
	case nil:
		return nil
	case io.Writer:
		_, err := result.Write(text)
		return err
	}
	return json.Unmarshal(text, result)
}

// sendToAny sends a request to a random node, which is usually a follower that must forward it. It tries again only if
// the request has certainly had no effect, as the Go client does.
func (c *cluster) sendToAny(ctx context.Context, r request) error {
	for {
		n := c.nodes[rand.N(len(c.nodes))]
		if !n.inService.TryRLock() {
			continue // only one node is out of service at a time
		}
		err := c.send(ctx, n, r)
		n.inService.RUnlock()
		if !isSafeToRetry(err) {
			return err
		}
		select {
		case <-ctx.Done():
			return err
		case <-time.After(retryBackoff):
		}
	}
}

func isSafeToRetry(err error) bool {
	if p, ok := errors.AsType[*problem](err); ok {
		return p.Status == http.StatusServiceUnavailable && !p.MaybeApplied
	}
	failure, ok := errors.AsType[*net.OpError](err)
	return ok && failure.Op == "dial"
}

// runClient runs a version's zue-client as adminUser, and returns its standard output.
func (c *cluster) runClient(v *version, nodes []*node, stdin string, args ...string) (string, error) {
	cmd := exec.CommandContext(c.t.Context(), v.client, "--timeout", harness.Timeout.String())
	cmd.Args = append(cmd.Args, args...)
	cmd.Env = append(os.Environ(), "ZUE_NODES="+strings.Join(addresses(nodes), ","), "ZUE_TLS_CA="+c.path("ca.pem"),
		"ZUE_USER="+adminUser, "ZUE_PASSWORD_FILE="+c.path("password"))
	var stdout, stderr strings.Builder
	cmd.Stdin, cmd.Stdout, cmd.Stderr = strings.NewReader(stdin), &stdout, &stderr
	if err := cmd.Run(); err != nil {
		return "", fmt.Errorf("%s zue-client %q: %w\n%s%s", v.name, args, err, &stdout, &stderr)
	}
	return stdout.String(), nil
}
