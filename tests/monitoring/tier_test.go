//go:build console

package monitoring

import (
	"fmt"
	"math"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/tests/harness"
)

func tierSoon(_ *testing.T, o *server.MemberOptions) { o.Deadlines.Min = 200 * time.Millisecond }

// appendTiered appends a record that is due for tiering at once.
func (s *scene) appendTiered() {
	c := s.dial(client.Options{})
	require.NoError(s.t, c.AlterTopics(s.t.Context(), client.Settings{"remote.storage.enable": "true", "local.retention.ms": "1", "segment.ms": "1"}, "default"))
	s.append(c, 1)
}

func failTiering(s *scene) func() {
	s.bucket.onTier.set(unavailable)
	s.appendTiered()
	return nil
}

// loseTiered moves a tiered object to another bucket.
func (s *scene) loseTiered() (former bucket.Dir) {
	s.appendTiered()
	s.await("zue_tier_objects", 1, 1)
	former.Path = s.t.TempDir()
	require.NoError(s.t, os.Rename(filepath.Join(s.bucket.Path, "tier"), filepath.Join(former.Path, "tier")))
	return former
}

func readLostObject(s *scene) func() {
	s.loseTiered()
	_, err := s.get(s.nodes[0], "/v1/topics/default/records?from=start")
	require.ErrorContains(s.t, err, "503")
	s.awaitOutput("doctor", "its last read of records in the bucket has failed")
	return nil
}

// The signs of a missing object end when the leader has copied it from a former bucket.
func TestFormerBucket(t *testing.T) {
	s := (&fault{bucket: true, tune: tierSoon}).begin(t)
	former := s.loseTiered()
	s.awaitOutput("status", "is missing 1 tiered object")
	require.Equal(t, 1, s.run("status", "--check").Code)
	require.Equal(t, 1, s.run("doctor").Code)

	restart := s.stopNodes(s.nodes...)
	s.nodes[0].options.Backup.FormerBuckets = []bucket.Bucket{former}
	s.bucket.onTier.set(unavailable)
	restart()
	s.awaitText("the former bucket is still needed, with 1 object left to copy")
	s.await("zue_tier_copying_objects", 1, math.MaxFloat64)
	s.awaitOutput("status --json", `"former-bucket":"`+former.Path+`"`)

	s.bucket.onTier.set(available)
	s.awaitOutput("doctor", "no problems")
	s.awaitOutput("status", " in 1 object; 0 B wait for an upload")
	harness.Eventually(t, "a read", func() error { return succeeded(s.run("consume", "default")) })
}

func TestDescribeTieredTopic(t *testing.T) {
	s := (&fault{bucket: true, tune: tierSoon}).begin(t)
	s.appendTiered()
	s.await("zue_tier_bytes", 1, math.MaxFloat64)
	topic, err := s.get(s.nodes[0], "/v1/topics/default")
	require.NoError(t, err)
	require.Contains(t, topic,
		fmt.Sprintf(`"bytes":%v,"tiered_bytes":%[1]v}`, s.scrapeNode(s.nodes[0])["zue_tier_bytes{}"]))

	req := kmsg.NewPtrDescribeConfigsRequest()
	req.Resources = []kmsg.DescribeConfigsRequestResource{
		{
			ResourceType: kmsg.ConfigResourceTypeBroker,
			ResourceName: "1",
			ConfigNames:  []string{"remote.log.storage.system.enable"},
		},
	}
	response, err := req.RequestWith(t.Context(), s.kafka())
	require.NoError(t, err)
	require.Equal(t, "true", *response.Resources[0].Configs[0].Value)
}

const manyObjectsAlert = "ZueTierManyObjects"

// No test can wait for 250,000 objects, so this one scales the real sample of one object.
func TestManyObjects(t *testing.T) {
	s := (&fault{bucket: true, tune: tierSoon}).begin(t)
	s.appendTiered()
	many := s.await("zue_tier_kept_objects", 1, 1)
	for series := range many {
		if name, _, _ := strings.Cut(series, "{"); name == "zue_tier_kept_objects" {
			many[series] *= 250_000
		}
	}
	requireAlerts(t, many, many, 20, fmt.Sprintf("alertname=%q", manyObjectsAlert))
}
