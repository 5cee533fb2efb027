package settings

import (
	"testing"

	"github.com/zue-log/zue/tests/harness/reference"
)

const head = `# Settings of the cluster

Each of these settings is a flag of ` + "`zue-server`" + `, and can also be
[stored in the cluster](configuration.md#settings-of-the-cluster), which overrides the flags of all nodes.
`

func TestSettingsReferencePage(t *testing.T) {
	deletes := map[Loss]string{
		Records: "records", Offsets: "committed offsets", Backups: "backups", DeletedTopics: "topics that can be undeleted",
	}
	page := head + reference.Header("setting", "default", "name in Kafka", "a lower value can delete", "meaning")
	for _, s := range All {
		kafka := ""
		if s.KafkaName != "" {
			kafka = reference.Code(s.KafkaName)
		}
		page += reference.Row(reference.Code(s.Name), reference.Code(s.Format(s.Default)), kafka, deletes[s.Deletes],
			reference.Text(s.Meaning()))
	}
	reference.Check(t, "settings-cluster.md", page)
}
