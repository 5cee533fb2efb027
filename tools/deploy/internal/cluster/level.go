package cluster

import (
	"context"
	"fmt"
	"strconv"

	"github.com/zue-log/zue/replication/catalog"
)

// highestLevel returns the highest format level (like Kafka's metadata.version) that a binary supports, given the
// parsed output of its --version.
func highestLevel(versions map[string]string) uint8 {
	level, _ := strconv.ParseUint(versions["level"], 10, 8)
	return uint8(level)
}

// level returns the cluster's format level (like Kafka's metadata.version), or 0 if no node reports one.
func (v *view) level() (level uint8) {
	for _, n := range v.Nodes {
		if n.Status != nil {
			level = max(level, n.Status.FormatLevel)
		}
	}
	return level
}

// checkLevel prevents a downgrade to binaries that cannot read the cluster's data. It returns an error if the cluster's
// format level (like Kafka's metadata.version) exceeds maxLevel, the highest level that the given build supports.
func (c *Cluster) checkLevel(ctx context.Context, id string, maxLevel uint8) error {
	v, err := c.fetchStatus(ctx)
	if err != nil {
		return fmt.Errorf("build %s knows format levels only up to %d, and the cluster's level is unknown: %w",
			id, maxLevel, err)
	}
	if v.level() > maxLevel {
		return fmt.Errorf("the cluster has format level %d, and build %s knows only levels up to %d: choose newer programs",
			v.level(), id, maxLevel)
	}
	return nil
}

// checkMinLevel prevents a rolling upgrade of a cluster below MinLevel. Appends would fail from the moment at which an
// upgraded node leads, and the servers would then raise the level, after which there may be no way back.
func (v *view) checkMinLevel() error {
	if v.level() == 0 || v.level() >= uint8(catalog.MinLevel) {
		return nil
	}
	return fmt.Errorf("the cluster has format level %d, and a rolling upgrade needs level %d: run "+
		`"zue-client cluster raise-level %[2]d" first or, if the servers do not know that level, take a backup, `+
		`and stop them with "zue-deploy down"`, v.level(), catalog.MinLevel)
}

// suggestLevel tells the operator how to raise the format level (like Kafka's metadata.version) if the running binaries
// support a higher one. An upgrade never raises the level itself, because that makes a rollback impossible.
func (c *Cluster) suggestLevel(ctx context.Context) error {
	n := c.nodes[0]
	versions, err := n.versions(ctx, serverPath)
	if err != nil {
		return err
	}
	highest := highestLevel(versions)
	v, err := c.fetchStatus(ctx)
	if err == nil && v.level() < highest {
		c.event(nil, "level", "the format level stays %d, so you can go back; "+
			"when you trust the new programs, run \"zue-client cluster raise-level %d --nodes %s\"",
			v.level(), highest, n.Address)
	}
	return err
}
