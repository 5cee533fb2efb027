package kafka

import (
	"context"
	"fmt"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
)

// franz is github.com/twmb/franz-go.
type franz struct{}

func (franz) version(t *testing.T) string { return moduleVersion(t, "github.com/twmb/franz-go") }

var franzCodecs = map[string]kgo.CompressionCodec{
	"none": kgo.NoCompression(), "gzip": kgo.GzipCompression(), "snappy": kgo.SnappyCompression(), "lz4": kgo.Lz4Compression(), "zstd": kgo.ZstdCompression(),
}

func (franz) createTopic(ctx context.Context, servers []string, topic string) error {
	cl, err := kgo.NewClient(kgo.SeedBrokers(servers...))
	if err != nil {
		return err
	}
	defer cl.Close()
	_, err = kadm.NewClient(cl).CreateTopic(ctx, 1, 3, nil, topic)
	return err
}

func (franz) produce(ctx context.Context, servers []string, topic, codec string, records <-chan record) error {
	cl, err := kgo.NewClient(kgo.SeedBrokers(servers...), kgo.DefaultProduceTopic(topic),
		kgo.ProducerBatchCompression(franzCodecs[codec]))
	if err != nil {
		return err
	}
	defer cl.Close()
	var first kgo.FirstErrPromise
	for r := range records {
		to := &kgo.Record{Key: r.Key, Value: r.Value, Timestamp: time.UnixMilli(r.Millis)}
		for _, h := range r.Headers {
			to.Headers = append(to.Headers, kgo.RecordHeader(h))
		}
		cl.Produce(ctx, to, first.Promise())
	}
	return first.Err()
}

func (franz) consume(ctx context.Context, servers []string, topic string, n int) ([]record, error) {
	records, _, err := fetchAll(ctx, servers, topic, n)
	return records, err
}

// franzSoftware makes franz-go report its version, as it does in a program. A test binary has no list of its modules.
var franzSoftware = sync.OnceValue(func() kgo.Opt {
	version, _ := exec.Command("go", "list", "-m", "-f", "{{.Version}}", "github.com/twmb/franz-go").Output()
	return kgo.SoftwareNameAndVersion("kgo", strings.TrimSpace(string(version))) // the server refuses an empty version
})

// fetchAll returns the first n records of a topic, and the codecs of their batches.
func fetchAll(ctx context.Context, servers []string, topic string, n int) (records []record, codecs []string, err error) {
	cl, err := kgo.NewClient(kgo.SeedBrokers(servers...), franzSoftware(),
		kgo.ConsumePartitions(map[string]map[int32]kgo.Offset{topic: {0: kgo.NewOffset().AtStart()}}))
	if err != nil {
		return nil, nil, err
	}
	defer cl.Close()
	for len(records) < n {
		fetches := cl.PollRecords(ctx, n-len(records))
		if err := fetches.Err(); err != nil {
			return records, codecs, err
		}
		for r := range fetches.RecordsAll() {
			if r.Offset != int64(len(records)) {
				return records, codecs, fmt.Errorf("got offset %d instead of %d", r.Offset, len(records))
			}
			from := record{Key: r.Key, Value: r.Value, Millis: r.Timestamp.UnixMilli()}
			for _, h := range r.Headers {
				from.Headers = append(from.Headers, header(h))
			}
			records = append(records, from)
			if codec := allCodecs[r.Attrs.CompressionType()]; !slices.Contains(codecs, codec) {
				codecs = append(codecs, codec)
			}
		}
	}
	return records, codecs, nil
}
