package importer

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
)

// Kafka deletes only whole segments, so it often still has records that are past their retention. Zue removes such
// records once the import is finished, even if a group has yet to read them.

// checkExpiring warns about groups with unread records that Zue's retention will remove once the import is finished.
// Unless o.AllowExpired is set, it also returns an error, because afterwards it is too late to keep the records.
func (im *Importer) checkExpiring(ctx context.Context, s *snapshot, groups []group, o FinishOptions) error {
	lines, err := im.expiring(ctx, s, groups)
	if err != nil {
		return err
	}
	return im.refuseExpiring(lines, o.AllowExpired, "raise the retention in the source")
}

// refuseExpiring passes on the warnings about unread records that would expire. Unless that is allowed, it then returns
// an error with the remedy.
func (im *Importer) refuseExpiring(lines []string, allowed bool, remedy string) error {
	for _, line := range lines {
		im.warn(line)
	}
	if len(lines) > 0 && !allowed {
		return fmt.Errorf("unread records would expire: %s, let the groups catch up, or add --allow-expired", remedy)
	}
	return nil
}

// expiring returns a warning for each group and topic where the group has unread records that are past their retention.
func (im *Importer) expiring(ctx context.Context, s *snapshot, groups []group) (lines []string, err error) {
	consumed := slices.DeleteFunc(slices.Clone(s.topics), func(t *topic) bool {
		return !slices.ContainsFunc(groups, func(g group) bool { return g.offsets[t.name] != nil })
	})
	if len(consumed) == 0 {
		return nil, nil
	}
	settings, err := im.settingsOf(ctx, consumed)
	if err != nil {
		return nil, err
	}
	sizes := im.sizes(ctx)
	for _, t := range consumed {
		starts, err := im.retainedFrom(ctx, t, settings[t.name], sizes)
		if err != nil {
			return nil, fmt.Errorf("find the expired records of the source's topic %s: %w", t.name, err)
		}
		for _, g := range groups {
			loses := func(p *sourcePartition) bool {
				o, committed := g.offsets.Lookup(t.name, p.index)
				return committed && max(o.At, p.logStart) < starts[p.index]
			}
			if slices.ContainsFunc(t.partitions, loses) {
				lines = append(lines, fmt.Sprintf("topic %s: group %q has not read records beyond the retention, "+
					"which Zue removes after the finish", t.name, g.name))
			}
		}
	}
	return lines, nil
}

// retainedFrom estimates, for each partition of a topic, the first offset that Zue will keep once it applies
// retention.ms and retention.bytes. sizes holds the size in bytes of each source partition.
func (im *Importer) retainedFrom(
	ctx context.Context, t *topic, settings topicSettings, sizes map[partitionKey]int64,
) ([]int64, error) {
	value := func(name string) string { return cmp.Or(settings.accepted[name], im.settings.defaults[name]) }
	starts := make([]int64, len(t.partitions))
	if value("cleanup.policy") == "compact" {
		return starts, nil
	}
	var firstUnexpired kadm.ListedOffsets
	if age, err := strconv.ParseInt(value("retention.ms"), 10, 64); err == nil && age >= 0 {
		ctx, cancel := context.WithTimeout(ctx, im.opts.Timeout)
		defer cancel()
		cutoff := max(time.Now().UnixMilli()-age, 0)
		if firstUnexpired, err = kadm.NewClient(im.opts.Source).ListOffsetsAfterMilli(ctx, cutoff, t.name); err != nil {
			return nil, err
		}
	}
	limit, _ := strconv.ParseInt(value("retention.bytes"), 10, 64) // Zue has already validated the value
	for i, p := range t.partitions {
		starts[i] = firstUnexpired[t.name][p.index].Offset
		if size := sizes[partitionKey{t.name, p.index}]; limit >= 0 && size > limit {
			// Assume that all records have the same size.
			keptOffsets := int64(float64(p.highWatermark-p.logStart) * float64(limit) / float64(size))
			starts[i] = max(starts[i], p.highWatermark-keptOffsets)
		}
	}
	return starts, nil
}
