package importer

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"golang.org/x/sync/errgroup"

	"github.com/zue-log/zue/internal/schema"
	"github.com/zue-log/zue/net/api"
)

// The registry of another environment has the same subjects as the right one, but other schemas under their ids. Only
// the records can reveal that mistake. Keys are not examined, because Kafka Streams appends timestamps to them.

const (
	// The samples of a topic are the first and the last sampledRecords records of sampledPartitions partitions.
	sampledPartitions = 2
	sampledRecords    = 20
	// maxSampledBytes limits the memory for the samples of one topic, beyond the first value with each schema id.
	maxSampledBytes = 16 << 10
	// maxSampleJSON limits the JSON of a decoded sample.
	maxSampleJSON = 64 << 20
)

// samples are some values of a topic.
type samples struct {
	topic    string
	payloads map[int32][][]byte // by schema id
	bytes    int
	hasPlain bool // a value does not seem to have a schema
}

// takeSamples reads some values of each topic from the source. It must precede the reading of the registry, which
// could otherwise be missing the schemas of the newest values.
func (im *Importer) takeSamples(ctx context.Context, topics []*topic) []samples {
	if im.opts.Registry == nil || im.opts.AllowUndecodable {
		return nil
	}
	all := make([]samples, len(topics))
	var reads errgroup.Group
	reads.SetLimit(workers)
	for i, t := range topics {
		all[i] = samples{topic: t.name, payloads: map[int32][][]byte{}}
		reads.Go(func() error {
			filled := slices.DeleteFunc(slices.Clone(t.partitions), func(p *sourcePartition) bool { return !hasRecords(p) })
			for _, source := range filled[:min(len(filled), sampledPartitions)] {
				p := &partition{sourcePartition: source}
				all[i].add(im.readSource(ctx, p, max(p.logStart, p.lastStable-sampledRecords), p.lastStable))
				all[i].add(im.readSource(ctx, p, p.logStart, p.lastStable-sampledRecords))
			}
			return nil
		})
	}
	_ = reads.Wait() // they return no errors
	return all
}

// add adds the first values of r.
func (s *samples) add(r *reader) {
	for range sampledRecords {
		record, _ := r.peek() // copying the records reports an error
		if record == nil {
			return
		}
		r.consumeIfAt(record.Offset, record)
		if record.Value == nil {
			continue
		}
		s.hasPlain = s.hasPlain || likelyID(record.Value) == 0
		id, payload, framed := schema.Split(record.Value)
		if framed && (s.payloads[id] == nil || s.bytes+len(payload) <= maxSampledBytes) {
			s.payloads[id] = append(s.payloads[id], slices.Clone(payload))
			s.bytes += len(payload)
		}
	}
}

// misfits describes each topic whose samples do not fit the source's registry.
func (d *schemaDiff) misfits(all []samples) (messages []string) {
	byID := map[int32][]*sourceSchema{}
	for _, s := range d.source {
		byID[s.ID] = append(byID[s.ID], s)
	}
	for _, s := range all {
		_, hasSubject := slices.BinarySearch(d.subjects, s.topic+"-value")
		if !hasSubject && s.hasPlain {
			continue // binary values can look as if they had a schema
		}
		for _, id := range slices.Sorted(maps.Keys(s.payloads)) {
			if problem := d.misfit(&s, id, byID[id], hasSubject); problem != "" {
				messages = append(messages, fmt.Sprintf("values of topic %s %s", s.topic, problem))
				break
			}
		}
	}
	return messages
}

// misfit says why the samples with an id do not fit the versions that have this id, or returns "". hasSubject says that
// the registry has a subject for the values of the samples' topic.
func (d *schemaDiff) misfit(s *samples, id int32, versions []*sourceSchema, hasSubject bool) string {
	mayBeUsed := func(v *sourceSchema) bool {
		namedAfterTopic := strings.HasSuffix(v.Subject, "-value") || strings.HasSuffix(v.Subject, "-key")
		return v.Subject == s.topic+"-value" || !namedAfterTopic
	}
	switch {
	case len(versions) == 0 && hasSubject:
		return fmt.Sprintf("have the schema id %d, which the registry does not have", id)
	case len(versions) == 0:
		return "" // its subject may be excluded
	case hasSubject && !slices.ContainsFunc(versions, mayBeUsed):
		return fmt.Sprintf("have the schema id %d, which belongs to subject %s", id, versions[0].Subject)
	}
	resolved := api.Schema{SchemaDefinition: versions[0].SchemaDefinition}
	missingImport := d.addImports(&resolved, resolved.References, map[string]bool{})
	parsed, err := schema.Parse(resolved)
	if missingImport != nil || err != nil {
		return "" // the comparison of the registries reports it
	}
	// The right registry can also meet a few bad values, because not all producers validate them.
	failures := 0
	for _, payload := range s.payloads[id] {
		text, _, failed := parsed.Decode(payload, maxSampleJSON)
		if failed == nil && versions[0].Type == api.JSONSchema {
			_, failed = parsed.Encode(nil, text, "") // only encoding compares JSON with its schema
		}
		if failed != nil {
			err = failed
			failures++
		}
	}
	if 2*failures < len(s.payloads[id]) {
		return ""
	}
	return fmt.Sprintf("do not match the schema with id %d: %.200v", id, err)
}

// misfitAdvice follows the messages of [schemaDiff.misfits].
const misfitAdvice = "the records do not fit the registry: check --from-registry; if it is right, add --allow-undecodable"
