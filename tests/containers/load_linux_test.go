//go:build packaging

package containers

import (
	"context"
	"fmt"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/tests/harness"
)

// clientSite is where clients run: next to the containers, or on the host.
type clientSite struct {
	name    string
	command func(args ...string) *exec.Cmd
	brokers string   // with commas
	options []string // of kcat
}

func onHost(args ...string) *exec.Cmd { return exec.Command(args[0], args[1:]...) }

// kcat returns a command for the topic that all set-ups start with.
func (p *clientSite) kcat(args ...string) *exec.Cmd {
	return p.command(slices.Concat([]string{"kcat", "-b", p.brokers, "-t", "orders", "-m", "30"}, p.options, args)...)
}

// load appends numbered lines: with kcat at each site, and with Zue's client on the host.
type load struct {
	t       *testing.T
	sites   []clientSite
	cancel  context.CancelFunc
	tasks   sync.WaitGroup
	written sync.Map // has each line as a key

	acknowledged atomic.Int64 // appends of Zue's client
}

// startLoad starts the clients. The last site is the host.
func startLoad(t *testing.T, options client.Options, sites ...clientSite) *load {
	ctx, cancel := context.WithCancel(context.Background())
	l := &load{t: t, sites: sites, cancel: cancel}
	t.Cleanup(func() { cancel(); l.tasks.Wait() })
	for _, p := range sites {
		description, err := output(p.kcat("-L"), "")
		require.NoError(t, err)
		require.Contains(t, description, `topic "orders" with 3 partitions`)
		cmd := p.kcat("-P", "-E", "-X", "enable.idempotence=true")
		input, err := cmd.StdinPipe()
		require.NoError(t, err)
		kcat := harness.Start(t, cmd)
		l.tasks.Go(func() {
			l.write(ctx, p.name, func(line string) error {
				_, err := fmt.Fprintln(input, line)
				return err
			})
			_ = input.Close() // kcat then waits for its acknowledgements
			select {
			case <-kcat.Done:
			case <-t.Context().Done():
			}
		})
	}
	c, err := client.Dial(ctx, strings.Split(sites[len(sites)-1].brokers, ","), options)
	require.NoError(t, err)
	topic, err := c.Topic(ctx, "orders")
	require.NoError(t, err)
	producer, err := topic.Partitions()[0].Producer(client.ProducerOptions{Idempotent: true})
	require.NoError(t, err)
	l.tasks.Go(func() {
		defer c.Close()
		l.write(ctx, "go", func(line string) error {
			result := make(chan error, 1)
			if err := producer.Send(t.Context(), client.Record{Value: []byte(line)}, func(_ uint64, err error) { result <- err }); err != nil {
				return err
			}
			select {
			case err := <-result:
				l.acknowledged.Add(1)
				return err
			case <-t.Context().Done():
				return t.Context().Err()
			}
		})
	})
	return l
}

// write passes lines to send until ctx ends. The lines are long, because kcat waits until it has read 1 KiB.
func (l *load) write(ctx context.Context, name string, send func(line string) error) {
	ticker := time.NewTicker(10 * time.Millisecond)
	defer ticker.Stop()
	for n := 0; ctx.Err() == nil; n++ {
		line := fmt.Sprintf("%s %0200d", name, n)
		if err := send(line); err != nil {
			if l.t.Context().Err() == nil {
				l.t.Errorf("append %s %d: %v", name, n, err)
			}
			return
		}
		l.written.Store(line, nil)
		<-ticker.C
	}
}

// awaitProgress waits until further appends are acknowledged.
func (l *load) awaitProgress() {
	harness.AwaitCount(l.t, "acknowledged appends", l.acknowledged.Load()+50, l.acknowledged.Load)
}

// stop ends the load, and checks that kcat reads each line exactly once, at each site.
func (l *load) stop() {
	l.awaitProgress()
	l.cancel()
	l.tasks.Wait()
	var want []string
	for line := range l.written.Range {
		want = append(want, line.(string))
	}
	slices.Sort(want)
	for _, p := range l.sites {
		out, err := output(p.kcat("-C", "-E", "-e", "-q"), "")
		require.NoError(l.t, err)
		got := strings.Split(strings.TrimSpace(out), "\n")
		slices.Sort(got)
		require.True(l.t, slices.Equal(want, got), "%s: read %d lines, and wrote %d", p.name, len(got), len(want))
	}
	l.t.Logf("each site has read each of the %d lines once", len(want))
}
