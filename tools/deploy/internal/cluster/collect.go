package cluster

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net/http"
	"path"
	"sync"
	"time"

	"github.com/zue-log/zue/net/api"
)

const (
	// collectedLines is the number of log lines of each server that "zue-deploy collect" includes in its archive.
	collectedLines = 20_000
	// requestTimeout limits one request to a server.
	requestTimeout = 10 * time.Second

	// describeScript prints facts about a machine for a bug report, and lists the files in the data directory $1.
	describeScript = `uname -a; cat /etc/os-release; nproc; cat /proc/meminfo | head -n 3; df -h; zue-server --version; ls -lR "$1"`
)

// Collect writes a tar.gz archive for a bug report to w. It contains the status, metrics, log lines and settings of
// each server, and facts about its machine, but no records and no secrets. If an item cannot be collected, the archive
// contains the error instead.
func (c *Cluster) Collect(ctx context.Context, w io.Writer) error {
	secret, err := c.secret()
	if err != nil {
		return err
	}
	compressed := gzip.NewWriter(w)
	a := &archive{tar: tar.NewWriter(compressed), secrets: secrets(secret), now: time.Now()}
	for _, n := range c.nodes {
		a.secrets = append(a.secrets, secrets(n.installed.secret)...)
		if n.err != nil {
			a.add(fmt.Sprintf("node-%d/machine.txt", n.ID), "", n.err)
		}
	}
	_ = c.each(c.choose(reachable), func(n *node) error { // the archive has the errors
		c.collectNode(ctx, n, a)
		c.event(n, "collected", "collected")
		return nil
	})
	out, err := c.runOnAny(ctx, nil, "status")
	a.add("status.txt", out, err)
	out, err = c.runOnAny(ctx, nil, "status", "--json")
	a.add("status.json", out, err)
	out, err = c.runOnAny(ctx, nil, "doctor")
	a.add("doctor.txt", out, err)
	return errors.Join(a.err, a.tar.Close(), compressed.Close())
}

// collectNode adds one node's machine facts, configuration, log lines, status and metrics to the archive.
func (c *Cluster) collectNode(ctx context.Context, n *node, a *archive) {
	add := func(name, content string, err error) { a.add(fmt.Sprintf("node-%d/%s", n.ID, name), content, err) }
	out, err := n.machine.Run(ctx, "sh", "-c", describeScript, "sh", n.Dir)
	add("machine.txt", out, err)
	out, err = n.machine.Run(ctx, "systemctl", "cat", service)
	add("service.txt", out, err)
	for _, file := range []string{settingsPath, confPath} {
		content, err := n.machine.ReadFile(file)
		add(path.Base(file), string(content), err)
	}
	out, err = n.journal(ctx, collectedLines, time.Time{})
	add("log.txt", out, err)
	out, err = n.get(ctx, "/status")
	add("status.json", out, err)
	out, err = n.get(ctx, "/metrics")
	add("metrics.txt", out, err)
}

// get fetches an HTTP path, such as /metrics, from the node's server through the ssh connection. It authenticates only
// over TLS, because basic authentication sends the cluster secret.
func (n *node) get(ctx context.Context, page string) (string, error) {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+n.Address+page, nil)
	if err != nil {
		return "", err
	}
	request.Host = "localhost" // the node may not know its own name
	if all := secrets(n.installed.secret); n.installed.tls != tlsOff && len(all) > 0 {
		request.URL.Scheme = "https"
		request.SetBasicAuth(api.KeyUser(all[0]), all[0])
	}
	client := &http.Client{Timeout: requestTimeout, Transport: &http.Transport{
		DialContext:       n.machine.DialContext,
		DisableKeepAlives: true,
		TLSClientConfig:   &tls.Config{RootCAs: pool(n.installed.ca)},
	}}
	response, err := client.Do(request)
	if err != nil {
		return "", err
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if err == nil && response.StatusCode != http.StatusOK {
		err = errors.New(response.Status)
	}
	return string(body), err
}

// archive writes files to a tar file, with the cluster's secrets redacted. It is safe for concurrent use.
type archive struct {
	secrets []string
	now     time.Time

	mu  sync.Mutex
	tar *tar.Writer
	err error // the first one
}

// add adds a file. If err is not nil, it also adds the error, in a file whose name ends with ".error".
func (a *archive) add(name, content string, err error) {
	if err != nil {
		a.add(name+".error", err.Error()+"\n", nil)
	}
	if content == "" {
		return
	}
	// No file should have the secret. But a user may have written it into another one by mistake.
	text := []byte(content)
	for _, secret := range a.secrets {
		text = bytes.ReplaceAll(text, []byte(secret), []byte("[secret]"))
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.err == nil {
		a.err = a.tar.WriteHeader(&tar.Header{Name: name, Mode: 0o600, Size: int64(len(text)), ModTime: a.now})
	}
	if a.err == nil {
		_, a.err = a.tar.Write(text)
	}
}
