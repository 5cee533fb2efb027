package config

import (
	"context"
	"fmt"
	"maps"
	"math"
	"strconv"
	"strings"
	"time"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
)

// retentionSettings decide which records a topic keeps, and have defaults that the cluster's settings can change.
var retentionSettings = []string{
	"retention.ms", "retention.bytes", "cleanup.policy", "delete.retention.ms", "min.compaction.lag.ms",
}

// policy has the values that apply to a topic, by the names of the settings.
type policy map[string]string

func (p policy) does(cleanup string) bool { return strings.Contains(p["cleanup.policy"], cleanup) }

// limit returns a numeric setting, or math.MaxInt64 if it sets no limit under the given cleanup policy.
func (p policy) limit(cleanup, name string) int64 {
	n, err := strconv.ParseInt(p[name], 10, 64)
	if err != nil || n < 0 || !p.does(cleanup) {
		return math.MaxInt64
	}
	return n
}

// loss says which records a change of a topic's settings deletes. It is empty only if the topic keeps at least as much
// as before, however few records it has now.
func loss(p *plan, t api.Topic, changes settingChanges) (string, error) {
	before := policy{}
	for _, s := range t.Settings {
		before[s.Name] = s.Value
	}
	after := maps.Clone(before)
	for name, v := range changes {
		after[name] = ""
		if v != nil {
			after[name] = *v
		}
	}
	if changes.resetsRetention() {
		if p.changesDefaults {
			return "up to " + contents(t) + ", depending on the cluster's new defaults", nil
		}
		details, err := call(p.cluster, api.DescribeTopic, api.TopicName{Topic: t.Name})
		if err != nil {
			return "", err
		}
		for _, s := range details.Settings {
			if after[s.Name] == "" {
				after[s.Name] = s.Default
			}
		}
	}
	shrinks := func(cleanup, name string) bool { return after.limit(cleanup, name) < before.limit(cleanup, name) }
	var losses []string
	if shrinks("delete", "retention.ms") {
		losses = append(losses, olderThan(p.cluster, t, after.limit("delete", "retention.ms")))
	}
	if shrinks("delete", "retention.bytes") {
		var excess, total uint64
		for _, partition := range t.Partitions {
			excess += partition.Bytes - min(partition.Bytes, uint64(after.limit("delete", "retention.bytes")))
			total += partition.Bytes
		}
		losses = append(losses, fmt.Sprintf("the oldest %s of %s", units.Size(excess), units.Size(total)))
	}
	if shrinks("compact", "min.compaction.lag.ms") || shrinks("compact", "delete.retention.ms") {
		losses = append(losses, "the overwritten records and the tombstones among "+contents(t))
	}
	const tiering = "remote.storage.enable"
	if before[tiering] == "true" && !strings.EqualFold(after[tiering], "true") {
		var tiered uint64
		for _, partition := range t.Partitions {
			tiered += partition.TieredBytes
		}
		losses = append(losses, units.Size(tiered)+" in the bucket")
	}
	return strings.Join(losses, "; "), nil
}

// contents returns text such as "1200 records (3.5 MiB)".
func contents(t api.Topic) string {
	var records, bytes uint64
	for _, p := range t.Partitions {
		records += p.LastStableOffset + p.Withheld - p.LogStartOffset
		bytes += p.Bytes
	}
	return fmt.Sprintf("%s (%s)", units.Count(records, "record"), units.Size(bytes))
}

// olderThan estimates how many records of a topic are older than a number of milliseconds. Retention goes by the time
// of the append, but a client can search only for timestamps. If it may not, the result is an upper bound.
func olderThan(c *cluster, t api.Topic, millis int64) string {
	all := contents(t)
	if strings.HasPrefix(all, "0 ") {
		return all
	}
	ctx, cancel := context.WithTimeout(c.ctx, c.timeout)
	defer cancel()
	topic, err := c.client.Topic(ctx, t.Name)
	if err != nil {
		return "up to " + all
	}
	cutoff := time.UnixMilli(max(time.Now().UnixMilli()-millis, 0))
	offsets, err := c.client.OffsetsForTime(ctx, topic.Partitions(), cutoff)
	if err != nil || len(offsets) != len(t.Partitions) {
		return "up to " + all
	}
	var old uint64
	for i, p := range t.Partitions {
		old += max(offsets[i], p.LogStartOffset) - p.LogStartOffset
	}
	return fmt.Sprintf("about %d of %s, judging by their timestamps", old, all)
}
