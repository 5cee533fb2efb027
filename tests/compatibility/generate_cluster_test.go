//go:build upgrade

package compatibility

import (
	"crypto/rand"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/tests/harness"
)

// The scripts for the cluster, and for everything that is restored from it.
const (
	contents     = "contents.json"      // reads everything that was written
	changes      = "changes.json"       // builds on it
	nodeContents = "node-contents.json" // like contents, for what a restore need not preserve
	nodeChanges  = "node-changes.json"  // clients continue their sessions and transactions
	afterRestore = "after-restore.json" // clients find their transactions aborted
	earlierPoint = "earlier-point.json" // reads what a restore to an earlier point has
)

const (
	adminUser, adminPassword = "root", "the password of root"
	adminLogin               = adminUser + ":" + adminPassword

	// keepFlags keep everything that would expire, so that a fixture has the same contents on any date.
	keepFlags = "--offsets-retention 876000h --transactional-id-retention 876000h"
	// forever is 100 years in milliseconds, for settings that do not accept -1.
	forever = "3153600000000"

	clusterFlags = keepFlags + " --cluster-secret-file $DIR/secret --bucket-keep 876000h"
	bucketFlags  = clusterFlags + " --bucket file://$DIR/bucket"
)

// cluster is a running cluster, or a single server, to which the generator writes.
type cluster struct {
	*generator
	nodes  []*harness.Node
	leader session
	admin  *client.Client

	passwordFile string // of adminUser
}

// writeCluster runs a cluster of three nodes with a bucket, backs it up, and restores it.
func (g *generator) writeCluster() {
	c := g.startCluster()
	c.writeUsers()
	c.writeRecords(contents, changes)
	c.writeSettings()
	c.writeClusterSetting("max-downtime", "2d")
	c.writeUndeletedTopic("early")
	c.writeImports()
	c.writeSchemas()
	c.writeGroups()
	c.writeQueues()
	c.writeJobs()
	c.writeProducers()
	c.writeTiered()
	c.writeDirect()
	c.createTopic("mistake", 1, nil)
	c.expect(earlierPoint, readAll("mistake", 0, c.append("mistake", 0, "deleted by mistake")...))
	c.createTopic("ledger", 1, nil)
	ledger := c.append("ledger", 0, "before the point")
	c.expect(earlierPoint, readAll("ledger", 0, ledger...))
	c.addAndRemoveNode()
	// A new leader lists the bucket, and so finds the tiered object that has expired.
	c.nodes[0].Stop()
	start(c.t, c.nodes...)
	c.writeCompacted()
	c.await("the garbage collection of tiered objects", c.hasCollectedGarbage)
	c.backUp("backups")

	// The cleaner has needed clock entries and a checkpoint. So a restore can tell that the records above precede this
	// point in time. A node finds the state above in the checkpoint, and must replay the following entries.
	point := time.Now().UTC()
	c.writeAfterCheckpoint()
	ledger = append(ledger, c.append("ledger", 0, "after the point")...)
	c.expect(contents, readAll("ledger", 0, ledger...))
	c.backUp("backups")
	c.backUp("backup.tar")
	identities := c.identities()
	c.stop()

	// The log of a restored cluster differs from all others, because it remembers its ancestor.
	harness.Command(g.t, harness.Server, expand("restore $DIR/bucket $DIR/restored", g.dir)...)
	g.addClusterScenarios(identities, point)
}

// addClusterScenarios lists the ways in which a later version must be able to use the files of the cluster.
func (g *generator) addClusterScenarios(identities []object, point time.Time) {
	g.manifest.Scenarios = append(g.manifest.Scenarios, scenario{
		Name: "cluster", Nodes: []string{"node1", "node2", "node3"}, Identities: identities,
		Flags: bucketFlags, Login: adminLogin,
		Commands: []string{"verify $DIR/node2 --bucket $DIR/bucket", "verify $DIR/node3 --bucket $DIR/bucket"},
		Reads:    []string{contents, nodeContents}, Writes: []string{nodeChanges, changes},
	})
	restored := scenario{
		Name: "restored cluster", Nodes: []string{"restored"}, Login: adminLogin,
		Flags: clusterFlags + " --bucket file://$DIR/new-bucket --former-bucket file://$DIR/bucket",
		Reads: []string{contents}, Writes: []string{afterRestore, changes},
	}
	g.manifest.Scenarios = append(g.manifest.Scenarios, restored)
	restored.Nodes = []string{"new"}
	for _, source := range []string{"bucket", "backups", "backup.tar", "node1"} {
		restored.Name = "restore " + source
		restored.Commands = []string{
			"verify $DIR/" + source + " --bucket $DIR/bucket",
			"restore $DIR/" + source + " $DIR/new",
		}
		g.manifest.Scenarios = append(g.manifest.Scenarios, restored)
	}
	restored.Reads, restored.Writes = []string{earlierPoint}, nil
	for _, target := range []string{"until " + point.Format(time.RFC3339Nano), "before-deletion-of mistake"} {
		restored.Name = "restore " + strings.Fields(target)[0]
		restored.Commands = []string{"restore $DIR/bucket $DIR/new --" + target}
		g.manifest.Scenarios = append(g.manifest.Scenarios, restored)
	}
}

// startCluster bootstraps the cluster.
func (g *generator) startCluster() *cluster {
	require.NoError(g.t, os.WriteFile(filepath.Join(g.dir, "secret"), []byte(rand.Text()+rand.Text()), 0o600))
	require.NoError(g.t, os.Mkdir(filepath.Join(g.dir, "bucket"), 0o700))
	require.NoError(g.t, os.Mkdir(filepath.Join(g.dir, "new-bucket"), 0o700))
	c := &cluster{generator: g, passwordFile: filepath.Join(g.t.TempDir(), "password")}
	require.NoError(g.t, os.WriteFile(c.passwordFile, []byte(adminPassword), 0o600))
	port := firstStoredPort
	for id := 1; id <= 3; id++ {
		n := c.newNode(id, "--admin-user", adminUser, "--admin-password-file", c.passwordFile)
		n.Dir = filepath.Join(g.dir, fmt.Sprint("node", id))
		port = nextFreePort(port)
		n.Port = port
		c.nodes = append(c.nodes, n)
	}
	// Only a node that does not sync each append saves the id of the machine's boot.
	c.nodes[2].Flags = append(c.nodes[2].Flags, "--sync", "interval=50ms")
	c.connect(adminLogin)
	// A restore can only go back to the first base backup, so that one must precede all records.
	c.await("the first base backup", func() error {
		if bases, _ := filepath.Glob(filepath.Join(g.dir, "bucket", "base", "*Z")); len(bases) == 0 {
			return os.ErrNotExist
		}
		return nil
	})
	return c
}

// firstStoredPort is where the search for the ports of the nodes begins. The log keeps these ports, and a node that
// opens the fixture tries them first. So they lie below those of package harness, where other tests' servers listen.
const firstStoredPort = 7700

// nextFreePort returns the lowest free port above the given one.
func nextFreePort(port int) int {
	for {
		port++
		if l, err := net.Listen("tcp", fmt.Sprint("127.0.0.1:", port)); err == nil {
			l.Close()
			return port
		}
	}
}

// newNode returns a node of the cluster that has small segments, and does not let the generator wait long.
func (c *cluster) newNode(id int, flags ...string) *harness.Node {
	const fast = " --segment-size 32KiB --min-deadline 600ms --bucket-interval 500ms"
	return harness.NewNode(c.t, id, slices.Concat(expand(bucketFlags+fast, c.dir), flags)...)
}

// connect starts the nodes, and connects to the first one.
func (c *cluster) connect(login string) {
	start(c.t, c.nodes...)
	c.leader = session{c.t, c.nodes[0].Address(), login}
	user, password, _ := strings.Cut(login, ":")
	options := client.Options{User: user, Password: password}
	c.await("the first user", func() (err error) {
		c.admin, err = client.Dial(c.t.Context(), []string{c.leader.address}, options)
		return err
	})
	c.t.Cleanup(func() { c.admin.Close() })
}

// do sends an HTTP request that must succeed.
func (c *cluster) do(request string, body any) object {
	c.t.Helper()
	return c.leader.run(step{Request: request, Body: body})
}

// await waits until a condition returns nil.
func (c *cluster) await(description string, condition func() error) {
	c.t.Helper()
	harness.Eventually(c.t, description, condition)
}

// awaitResponse repeats a request until it has the expected response, which it returns.
func (c *cluster) awaitResponse(st step) (response object) {
	c.t.Helper()
	c.await("the expected response to "+st.Request, func() (err error) {
		response, err = c.leader.try(st)
		return err
	})
	return response
}

// awaitErased waits until the cleaners of all nodes have removed a text from their files.
func (c *cluster) awaitErased(text string) {
	c.t.Helper()
	for _, n := range c.nodes {
		c.await("the removal of "+text, func() error { return n.CheckErased(text) })
	}
}

// addAndRemoveNode writes the entries that change the membership and the list of nodes.
func (c *cluster) addAndRemoveNode() {
	n := c.newNode(4, "--join", "4")
	n.Start()
	c.await("the new node", func() error { return get("http://" + n.Address() + "/livez") })
	status := func(cluster object) step {
		return step{Request: "GET /v1/node/status", Response: object{"cluster": cluster}}
	}
	require.NoError(c.t, c.admin.AddNode(c.t.Context(), api.NewNode{Node: 4, Address: n.Address()}))
	c.awaitResponse(status(object{"learners": list{4}}))
	c.await("the removal of the node", func() error { return c.admin.Remove(c.t.Context(), 4) })
	nodes := list{object{"node": 1}, object{"node": 2}, object{"node": 3}}
	removed := status(object{"voters": list{1, 2, 3}, "nodes": nodes})
	c.awaitResponse(removed)
	n.Kill()
	c.expect(nodeContents, removed)
}

// hasCollectedGarbage returns nil when the bucket has the entry that marks an expired tiered object.
func (c *cluster) hasCollectedGarbage() error {
	if kind := controlKind(0x19); !kindsIn(c.t, filepath.Join(c.dir, "bucket", "log"))[kind] {
		return fmt.Errorf("no %s", kind)
	}
	return nil
}

// writeAfterCheckpoint changes each part of the catalog once more.
func (c *cluster) writeAfterCheckpoint() {
	c.do("DELETE /v1/topics/mistake", nil)
	c.expect(contents, step{Request: "GET /v1/topics/mistake", Status: 404})

	c.writeClusterSetting("slow-request-threshold", "2s")
	c.writeUndeletedTopic("late")

	c.createTopic("recent", 1, nil)
	c.do("PATCH /v1/topics/recent", object{"partitions": 2, "settings": object{"max.message.bytes": "5000"}})
	records := c.append("recent", 1, "trimmed", "kept")
	c.do("POST /v1/topics/recent/trim", object{"partition": 1, "before": 1})
	aborted := c.beginTransaction("aborted-recently", "recent", 0, "aborted recently")
	c.leader.run(aborted.end(false))
	c.expect(contents, readAll("recent", 0), readAll("recent", 1, records[1:]...), step{
		Request: "GET /v1/topics/recent",
		Response: object{
			"partitions": list{object{"end_offset": 1}, object{"log_start_offset": 1, "end_offset": 2}},
			"settings":   list{object{"name": "max.message.bytes", "value": "5000"}, andOthers},
		},
	})

	// A trim that removes no readable record has its own type of entry.
	c.createTopic("only-aborted", 1, nil)
	c.leader.run(c.beginTransaction("aborted-and-trimmed", "only-aborted", 0, "aborted and trimmed").end(false))
	c.do("POST /v1/topics/only-aborted/trim", object{"partition": 0, "before": 1})
	c.expect(contents, step{
		Request:  "GET /v1/topics/only-aborted",
		Response: object{"partitions": list{object{"log_start_offset": 1, "end_offset": 1}}},
	})
}

// writeClusterSetting stores a setting of the cluster. A dry run of its removal shows the stored value.
func (c *cluster) writeClusterSetting(setting, value string) {
	c.do("PATCH /v1/config", object{"settings": object{setting: value}})
	c.expect(contents, step{
		Request: "PATCH /v1/config", Body: object{"settings": object{setting: nil}, "dry_run": true},
		Response: object{"changes": list{object{"name": setting, "from": value}}},
	})
}

// writeUndeletedTopic deletes a new topic, undeletes it under another name, and protects it against deletion.
func (c *cluster) writeUndeletedTopic(topic string) {
	undeleted := topic + "-undeleted"
	c.createTopic(topic, 1, nil)
	records := c.append(topic, 0, "deleted and undeleted")
	c.do("DELETE /v1/topics/"+topic, nil)
	c.do("POST /v1/deleted-topics/"+topic+"/undelete", object{"as": undeleted})
	c.do("PATCH /v1/topics/"+undeleted, object{"settings": object{"deletion.protection": "true"}})
	c.expect(contents, readAll(undeleted, 0, records...), step{Request: "DELETE /v1/topics/" + undeleted, Status: 422})
}

// backUp runs "zue-client backup".
func (c *cluster) backUp(name string) {
	harness.Command(c.t, harness.Client, harness.ClientArgs("backup", c.leader.address, filepath.Join(c.dir, name),
		"--user", adminUser, "--password-file", c.passwordFile)...)
}

// identities returns the id of the cluster and the incarnation, as each node reports them.
func (c *cluster) identities() (all []object) {
	for _, n := range c.nodes {
		status := session{c.t, n.Address(), c.leader.login}.run(step{Request: "GET /v1/node/status"})
		identity := status["cluster"].(object)
		all = append(all, object{"id": identity["id"], "incarnation": identity["incarnation"]})
	}
	return all
}

// stop waits until the bucket has all records. Then it stops node 3 gracefully, and kills the others.
func (c *cluster) stop() {
	status := func() (st api.Status) {
		convert(c.t, c.do("GET /v1/node/status", nil), &st)
		return st
	}
	end := status().EndOffset
	harness.AwaitCount(c.t, "records in the bucket", end, func() uint64 { return status().Bucket.EndOffset })
	require.NoError(c.t, c.admin.Close())
	c.nodes[2].Stop()
	c.nodes[1].Kill()
	c.nodes[0].Kill()
	for _, n := range c.nodes {
		require.NoError(c.t, os.Remove(n.Conf)) // each test has its own ports
	}
}
