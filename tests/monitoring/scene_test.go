//go:build console

// Package monitoring causes faults in real servers, and looks at what an operator sees.
package monitoring

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"os"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/conf"
	"github.com/zue-log/zue/storage/vfs"
	"github.com/zue-log/zue/tests/harness"
)

func TestMain(m *testing.M) {
	harness.UseEmptyDisk()
	os.Exit(harness.Main(m))
}

// calm has lines of cluster.conf with which a busy machine causes no elections.
const calm = "election_timeout 2000\nheartbeat 500\n"

// scene is a cluster or a single server.
type scene struct {
	t        *testing.T
	nodes    []*node
	userInfo string // "user:password@", or empty
	bucket   faultyBucket
}

// node is a process with a small disk, or else a member in the test's process, whose disk can fail.
type node struct {
	*harness.Node
	options server.MemberOptions
	member  *server.Member // nil while it does not run
	disk    faultyDisk
}

// newScene returns nodes that do not run yet. lines are for cluster.conf.
func newScene(t *testing.T, nodes int, lines string) *scene {
	s := &scene{t: t}
	var addresses []string
	for i := range nodes {
		s.nodes = append(s.nodes, &node{Node: harness.NewNode(t, i+1)})
		addresses = append(addresses, s.nodes[i].Address())
	}
	text := harness.ClusterConf(addresses...) + lines
	parsed, err := conf.Parse("cluster.conf", []byte(text))
	require.NoError(t, err)
	for _, n := range s.nodes {
		n.options = server.MemberOptions{Dir: n.Dir}
		n.options.Storage.FS, n.options.Storage.Logger = &n.disk, slog.New(slog.NewTextHandler(n.Log, nil))
		if nodes > 1 {
			n.Configure(text)
			n.options.Conf, n.options.Self = parsed, core.NodeID(n.ID)
		}
	}
	return s
}

// start starts a node in the test's process.
func (s *scene) start(n *node) {
	// A parallel test may be starting a program, whose process holds the node's closed listener until its exec.
	harness.Eventually(s.t, "the port of the node", func() error {
		l, err := net.Listen("tcp", n.Address())
		if err == nil {
			n.options.Listener = l.(server.Listener)
		}
		return err
	})
	var err error
	n.member, err = server.StartMember(n.options)
	require.NoError(s.t, err)
	s.t.Cleanup(n.stop)
}

// stop stops a node in the test's process, unless it has stopped.
func (n *node) stop() {
	if n.member != nil {
		now, cancel := context.WithCancel(context.Background())
		cancel()
		_ = n.member.Stop(now) // some tests make the log fail
		n.member = nil
	}
}

func (s *scene) dial(o client.Options) *client.Client {
	ctx, cancel := context.WithTimeout(s.t.Context(), harness.Timeout)
	defer cancel()
	c, err := client.Dial(ctx, []string{s.nodes[0].Address()}, o)
	require.NoError(s.t, err)
	s.t.Cleanup(func() { _ = c.Close() })
	return c
}

func (s *scene) kafka(options ...kgo.Opt) *kgo.Client {
	c, err := kgo.NewClient(append(options, kgo.SeedBrokers(s.nodes[0].Address()))...)
	require.NoError(s.t, err)
	s.t.Cleanup(c.Close)
	return c
}

// append appends a record through a client that follows the leader.
func (s *scene) append(c *client.Client, size int) {
	harness.Eventually(s.t, "an append", func() error {
		_, err := c.Append(s.t.Context(), nil, make([]byte, size))
		return err
	})
}

// run runs a command of zue-client on the first node.
func (s *scene) run(command string, args ...string) harness.Result {
	n := s.nodes[0]
	return harness.RunClient(s.t, nil, harness.ClientArgs(command, n.Address(), args...)...)
}

// roles waits until a node leads.
func (s *scene) roles() (leader *node, followers []*node) {
	harness.Eventually(s.t, "a leader", func() error {
		leader, followers = nil, nil
		for _, n := range s.nodes {
			if s.scrapeNode(n)["zue_is_leader{}"] == 1 {
				leader = n
			} else {
				followers = append(followers, n)
			}
		}
		if len(followers) != len(s.nodes)-1 {
			return errors.New("no node leads, or several do")
		}
		return nil
	})
	return leader, followers
}

// get returns a page of a node, or an error unless its status is 200.
func (s *scene) get(n *node, path string) (string, error) {
	browser := http.Client{Timeout: harness.Timeout, Transport: &http.Transport{DisableKeepAlives: true}}
	response, err := browser.Get("http://" + s.userInfo + n.Address() + path)
	if err != nil {
		return "", err
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if err == nil && response.StatusCode != http.StatusOK {
		err = fmt.Errorf("%s: %s", response.Status, body)
	}
	return string(body), err
}

// awaitLog waits until a node has logged a text.
func (s *scene) awaitLog(text string) {
	harness.Eventually(s.t, text, func() error {
		for _, n := range s.nodes {
			if strings.Contains(n.Log.String(), text) {
				return nil
			}
		}
		return errors.New("no node has logged it")
	})
}

// faultyDisk is the real disk, with a function that can delay or fail its syncs, and one for the creation of files.
type faultyDisk struct {
	vfs.OS
	onSync, onCreate diskFault
}

type diskFault struct{ atomic.Pointer[func() error] }

// set makes each operation call do first.
func (f *diskFault) set(do func() error) { f.Store(&do) }

func (f *diskFault) before(operation func() error) error {
	if do := f.Load(); do != nil {
		if err := (*do)(); err != nil {
			return err
		}
	}
	return operation()
}

func (d *faultyDisk) Create(name string) (f vfs.File, err error) {
	err = d.onCreate.before(func() error {
		f, err = d.OS.Create(name)
		return err
	})
	return faultyFile{f, d}, err
}

func (d *faultyDisk) Open(name string, writable bool) (vfs.File, error) {
	f, err := d.OS.Open(name, writable)
	return faultyFile{f, d}, err
}

type faultyFile struct {
	vfs.File
	disk *faultyDisk
}

func (f faultyFile) Sync() error { return f.disk.onSync.before(f.File.Sync) }

func (f faultyFile) WriteSync(p []byte, off int64) error {
	return f.disk.onSync.before(func() error { return f.File.WriteSync(p, off) })
}
