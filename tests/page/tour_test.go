//go:build console

package page

import (
	"bytes"
	"encoding/json"
	"flag"
	"os"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/server/zuetest"
)

var packages = flag.String("packages", "", "file with Debian's package index as JSON lines, for TestTour")

// TestTour opens each page with real data, for -screenshots.
func TestTour(t *testing.T) {
	if *packages == "" {
		t.Skip("needs -packages")
	}
	c := startCluster(t, zuetest.Topic("debian.packages", 6))
	c.produce(readPackages(t)...)
	c.commit("mirror", "debian.packages", 9000, 8000, 9500, 100, 7000, 9900)
	c.commit("search-index", "debian.packages", 0, 0, 0, 0, 0, 0)
	c.commit("search-index", "default", 0)
	c.load(10)

	b := c.browse("root")
	b.see("#charts figcaption b", "KiB")
	b.checkLayout("debian-cluster")
	for _, page := range []struct{ name, address, ready string }{
		{"topics", "topics", "tbody"},
		{"records", "topics/debian.packages", "tbody"},
		{"search", "topics/debian.packages?search=kafka", "#records:not(:empty)"},
		{"record", "topics/debian.packages?record=0-0", "#value"},
		{"partitions", "topics/debian.packages/partitions", "tbody"},
		{"topic-groups", "topics/debian.packages/groups", "tbody"},
		{"groups", "groups", "tbody"},
		{"group", "groups/search-index", "tbody"},
	} {
		b.open(page.address)
		b.see("#user", "root")
		b.see(page.ready)
		b.checkLayout("debian-" + page.name)
	}
}

func readPackages(t *testing.T) []*kgo.Record {
	data, err := os.ReadFile(*packages)
	require.NoError(t, err)
	var records []*kgo.Record
	for i, line := range slices.Collect(bytes.Lines(data)) {
		var fields struct{ Package, Section string }
		require.NoError(t, json.Unmarshal(line, &fields))
		records = append(records, &kgo.Record{
			Topic: "debian.packages", Partition: int32(i % 6), Key: []byte(fields.Package), Value: bytes.TrimSpace(line),
			Headers: []kgo.RecordHeader{{Key: "section", Value: []byte(fields.Section)}},
		})
	}
	return records
}
