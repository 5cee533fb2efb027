package cluster

import (
	"context"
	"fmt"
	"path"
	"strconv"
)

// highestLevel returns the highest format level that a server on this machine knows.
func (n *node) highestLevel(ctx context.Context, server string) (uint8, error) {
	versions, err := n.versions(ctx, server)
	level, _ := strconv.ParseUint(versions["level"], 10, 8) // a program that names no level knows the first one
	return uint8(max(level, 1)), err
}

// level returns the cluster's format level, or 0 if no node knows it.
func (v *view) level() (level uint8) {
	for _, n := range v.Nodes {
		if n.Status != nil {
			level = max(level, n.Status.FormatLevel)
		}
	}
	return level
}

// checkLevel returns an error if a build does not know the cluster's format level. It asks the cluster only if a running
// server knows more levels than the build, so that an upgrade can replace servers that do not answer.
func (c *Cluster) checkLevel(ctx context.Context, id string) error {
	for _, n := range c.choose(running) {
		old, err := n.highestLevel(ctx, serverPath)
		if err != nil {
			return err
		}
		next, err := n.highestLevel(ctx, path.Join(buildsDir, id, "zue-server"))
		if err != nil {
			return err
		}
		if next >= old {
			continue
		}
		v, err := c.look(ctx)
		if err != nil {
			return fmt.Errorf("build %s knows format levels only up to %d, and the cluster's level is unknown: %w", id, next, err)
		}
		if v.level() > next {
			return fmt.Errorf("the cluster has format level %d, and build %s knows only levels up to %d: choose newer programs", v.level(), id, next)
		}
		return nil
	}
	return nil
}

// suggestLevel says how to raise the format level, if the running programs know a higher one. An upgrade never raises it,
// because that ends the way back.
func (c *Cluster) suggestLevel(ctx context.Context) error {
	n := c.nodes[0]
	highest, err := n.highestLevel(ctx, serverPath)
	if err != nil {
		return err
	}
	v, err := c.look(ctx)
	if err == nil && v.level() < highest {
		c.event(nil, "level", "the format level stays %d, so you can go back; when you trust the new programs, run \"zue-client cluster raise-level %s %s %d\"",
			v.level(), n.Host(), n.Port(), highest)
	}
	return err
}
