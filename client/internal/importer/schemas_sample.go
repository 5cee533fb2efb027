package importer

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/sr"

	"github.com/zue-log/zue/internal/schema"
)

// schemaChecks is what the importer remembers about schemas between two rounds.
type schemaChecks struct {
	dueAt        time.Time        // when Run compares the registries again; zero before the first time
	sampledIDs   map[string]int32 // the schema id of each topic's first value, or 0
	registryFits bool             // the source's registry has one of sampledIDs
}

// checkSamples notices a forgotten or a wrong registry by the first value of each topic. After either mistake, Zue
// would give the records' ids to other schemas, which cannot be undone. The error then wraps errSchemas.
func (im *Importer) checkSamples(ctx context.Context, s *snapshot) error {
	if im.opts.SkipSchemas || im.opts.AllowUndecodable || im.schemaChecks.registryFits {
		return nil
	}
	var mismatch error
	for _, t := range s.topics {
		id := im.sampleID(ctx, t)
		if id == 0 {
			continue
		}
		if im.opts.Registry == nil {
			return fmt.Errorf("%w: the first value of topic %s seems to have the schema id %d: "+
				"add --from-registry, or --skip-schemas if you do not want the schemas in Zue", errSchemas, t.name, id)
		}
		var subjects []string
		err := im.registry.get(ctx, fmt.Sprintf("/schemas/ids/%d/subjects", id), &subjects, sr.ShowDeleted)
		if err != nil && !hasStatus(err, http.StatusNotFound) {
			return err
		}
		// One fit is enough, because other values may only look as if they had a schema.
		if slices.ContainsFunc(subjects, s.mayUseSubject) {
			im.schemaChecks.registryFits = true
			return nil
		}
		mismatch = fmt.Errorf("%w: the first value of topic %s has the schema id %d, which the registry does not have "+
			`for any topic of the source: check --from-registry; if it is right, add --allow-undecodable`,
			errSchemas, t.name, id)
	}
	return mismatch
}

// mayUseSubject reports false if a subject is named after a topic that the source does not have.
func (s *snapshot) mayUseSubject(subject string) bool {
	topic, named := strings.CutSuffix(subject, "-value")
	return !named || slices.Contains(slices.Concat(namesOf(s.topics), namesOf(s.finished), s.unselected), topic)
}

// sampleID returns the schema id of a topic's first value, or 0 if there is none.
func (im *Importer) sampleID(ctx context.Context, t *topic) int32 {
	i := slices.IndexFunc(t.partitions, hasRecords)
	if id, sampled := im.schemaChecks.sampledIDs[t.name]; sampled || i < 0 {
		return id
	}
	p := &partition{sourcePartition: t.partitions[i]}
	first, err := im.readSource(ctx, p, p.logStart, p.lastStable).peek()
	if err != nil || first == nil {
		return 0 // copying the records reports the error
	}
	im.schemaChecks.sampledIDs[t.name] = likelyID(first.Value)
	return likelyID(first.Value)
}

func hasRecords(p *sourcePartition) bool { return p.err == nil && p.lastStable > p.logStart }

// likelyID returns the schema id of a value, or 0 if it may have none.
func likelyID(value []byte) int32 {
	// Kafka's 8-byte integers also begin with a zero byte, and so do some random values.
	const integerBytes, maxLikelyID = 8, 1 << 24
	id, _, framed := schema.Split(value)
	if !framed || len(value) == integerBytes || id > maxLikelyID {
		return 0
	}
	return id
}
