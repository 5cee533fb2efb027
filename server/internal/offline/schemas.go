package offline

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/rebuild"
	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/registry"
	"github.com/zue-log/zue/storage/batch"
)

// salvageSchemas reports whether damage to the log may have destroyed schemas, without which intact records cannot be
// decoded. If only the name of the registry's topic is lost, --schemas-from brings the schemas back. That is never
// automatic, because any client could have appended such records to a topic of its own.
func (r *rebuilder) salvageSchemas(ctx context.Context, src *rebuild.Source) (lost bool, err error) {
	state, err := src.State(ctx, wire.SchemasTopic)
	if err != nil {
		return false, err
	}
	var unnamed []string
	if !state.Exists && len(src.PlaceholderTopics) > 0 {
		if unnamed, err = src.TopicsEndingWith(ctx, src.PlaceholderTopics, registry.IsRecord); err != nil {
			return false, err
		}
	}
	switch {
	case slices.Contains(unnamed, r.schemasFrom):
		if state, err = adoptSchemas(ctx, src, r.schemasFrom); err != nil {
			return false, err
		}
	case r.schemasFrom != "":
		return false, fmt.Errorf("--schemas-from %s: this is not a lost schema registry: run the command without the flag",
			r.schemasFrom)
	case len(unnamed) > 0:
		fmt.Fprintf(r.out, "\nThe schema registry's topic has lost its name. To keep the schemas, add --schemas-from %s\n",
			strings.Join(unnamed, " or "))
		return true, nil
	case !state.Exists && src.UnknownChanges && (len(src.Lost) > 0 || src.LostTailOffset != nil):
		// Most likely the log never had schemas, so demanding consent would teach operators to give it blindly.
		r.warn("no schema registry was found, but the damaged entries could have held all of it. " +
			"If you have registered schemas, restore a backup instead")
	}
	return state.MayBeOutdated || state.Damaged, nil
}

// adoptSchemas copies the contents of a topic to the schema registry of the new cluster, and returns them.
func adoptSchemas(ctx context.Context, src *rebuild.Source, topic string) (rebuild.State, error) {
	state, err := src.State(ctx, topic)
	if err != nil {
		return state, err
	}
	adopted := rebuild.TopicRecords{Topic: statelog.Creation(wire.SchemasTopic)}
	for _, key := range slices.Sorted(maps.Keys(state.Values)) { // the schemas must precede the versions
		record := batch.Record{Key: []byte(key), Value: state.Values[key]}
		if !registry.IsRecord(record) {
			return state, fmt.Errorf("--schemas-from %s: the topic also has other records than schemas", topic)
		}
		adopted.Records = append(adopted.Records, record)
	}
	src.OtherRecords = append(src.OtherRecords, adopted)
	return state, nil
}
