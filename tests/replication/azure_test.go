//go:build buckets

package replication

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/azurite"
)

// A cluster backs up and tiers to Azure, is not disturbed by check-bucket, and is restored after the loss of all disks.
func TestBackupAndTieringInAzure(t *testing.T) {
	const location = "azblob://tests/zue"
	azurite.Start(t)
	old := &uploading{cluster: newCluster(t, 3, "", "--bucket", location, "--bucket-interval", "600ms", "--segment-size", "256KiB", "--segment-age", "2s")}
	old.waitHealthy()
	topic := old.newCounted("tiered", 2, tierAtOnce)
	topic.produce(1500)
	topic.awaitTiered()
	require.Contains(t, harness.Command(t, harness.Server, "check-bucket", location), "passed all")
	topic.consume(0)
	topic.produce(10)
	old.awaitUpload()
	old.loseDisks()
	harness.Command(t, harness.Server, "verify", location)

	restored := &cluster{t: t}
	restored.connect = restored.connectPastDoors
	n := restored.add(nil)
	harness.Command(t, harness.Server, "restore", location, n.Dir, "--node-id", "1")
	n.Flags = []string{"--bucket", location + "-new", "--former-bucket", location}
	n.Start()
	restored.waitHealthy()
	topic.cluster = restored
	topic.consume(0)
}
