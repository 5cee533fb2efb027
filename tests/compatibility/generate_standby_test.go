//go:build upgrade

package compatibility

import (
	"os"
	"path/filepath"
	"slices"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness"
)

// writePromotedStandby runs a server with a bucket, loses it, and promotes its standby. The standby is node 1, because
// the scenarios number their nodes from 1.
func (g *generator) writePromotedStandby() {
	const reads, writes = "promoted-contents.json", "promoted-changes.json"
	// The leader records its default retention only if it has a limit.
	const flags = " --bucket file://$DIR/sites/bucket --bucket-keep 876000h --retention-size 1TiB"
	require.NoError(g.t, os.MkdirAll(filepath.Join(g.dir, "sites", "bucket"), 0o700))
	newNode := func(id int, more ...string) *harness.Node {
		const fast = " --segment-size 16KiB --bucket-interval 500ms"
		return harness.NewNode(g.t, id, slices.Concat(expand(flags+fast, g.dir), more)...)
	}
	run := func(at *harness.Node, args ...string) {
		harness.Command(g.t, harness.Client, append(args, "--nodes", at.Address())...)
	}
	awaitBackup := func(c *cluster, records int) {
		c.awaitResponse(step{Request: "GET /v1/node/status", Response: object{"bucket": object{"end_offset": records}}})
	}

	// A single server is node 1, so the cluster moves to node 2 first.
	standby, voter := newNode(1), newNode(2, "--join", "2")
	standby.Dir = filepath.Join(g.dir, "promoted")
	c := &cluster{generator: g, nodes: []*harness.Node{standby}}
	c.connect("")
	records := c.append("default", 0, "before the promotion")
	awaitBackup(c, len(records))
	voter.Start()
	c.await("the new node", func() error { return get("http://" + voter.Address() + "/livez") })
	run(standby, "cluster", "add", "2", voter.Address(), "--standby", "--force")
	run(standby, "cluster", "switch", "2")
	voter.Kill()
	run(standby, "cluster", "promote", "1", "--yes")

	records = append(records, c.append("default", 0, "after the promotion")...)
	awaitBackup(c, len(records))
	c.expect(reads, readAll("default", 0, records...))
	c.expect(writes, appendAt("default", len(records)))
	identities := c.identities()
	standby.Kill()
	folder := "$DIR/sites/bucket/cluster-" + identities[0]["id"].(string)
	g.manifest.Scenarios = append(g.manifest.Scenarios, scenario{
		Name: "promoted standby", Commands: []string{"verify $DIR/promoted"}, Nodes: []string{"promoted"}, Flags: flags,
		Identities: identities, Reads: []string{reads}, Writes: []string{writes},
	}, scenario{
		Name: "restore promoted standby", Nodes: []string{"new"}, Reads: []string{reads}, Writes: []string{writes},
		Commands: []string{"verify $DIR/sites/bucket --replaced-cluster", "restore " + folder + " $DIR/new"},
	})
}
