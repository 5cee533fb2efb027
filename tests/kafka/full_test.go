package kafka

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness"
)

// The first group of a server consumes and commits while appends are refused. kafkajs reads the records again after
// each failed commit.
func TestConsumersOnFullDisk(t *testing.T) {
	t.Parallel()
	d := clients[slices.IndexFunc(clients, func(d tested) bool { return d.name == "kafkajs" })]
	for name, fill := range map[string]func(*harness.Node){
		"by another program": func(n *harness.Node) { n.FillDisk(0) },
		"by appends": func(n *harness.Node) {
			lines := strings.Repeat(strings.Repeat("x", 9999)+"\n", 11_000)
			require.Contains(t, harness.RunClient(t, strings.NewReader(lines), "produce", "default", "--nodes", n.Address(), "--batch-bytes", "256KiB").Stderr, "log_full")
		},
	} {
		t.Run(name, func(t *testing.T) {
			d.skipIfMissing(t)
			c := newStoppedCluster(t, 1)
			n := c.nodes[0]
			n.StartOnDisk("100m") // with the default --segment-size
			g := newGroup(t, c.start(), d.name)
			g.produce()
			fill(n)
			c.eventually("a refusal", func(context.Context) error {
				if !strings.Contains(n.Log.String(), "reason=disk_full") {
					return errors.New("the server has logged none")
				}
				return nil
			})
			g.join(longSession)
			g.awaitCommitted(g.sent)
			require.Zero(t, g.awaitProcessed())
		})
	}
}
