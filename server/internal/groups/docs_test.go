package groups

import (
	"testing"

	"github.com/zue-log/zue/tests/harness/reference"
	"github.com/zue-log/zue/tests/harness/spelling"
)

const settingsHead = `# Group settings

Names and defaults are Kafka's, except for the default isolation level, and for the retry backoff and
[order by key](../guides/queue-order.md), which Kafka does not have. The guides to
[consumer groups](../guides/groups.md#settings) and [work queues](../guides/queues.md#settings) say how to change them.
`

func TestSettingsReferencePage(t *testing.T) {
	page := settingsHead + reference.Header("setting", "default", "values", "meaning")
	for _, r := range settingRules {
		page += reference.Row(reference.Code(r.name), reference.Code(r.defaultValue), reference.Text(r.want),
			reference.Text(r.doc))
	}
	reference.Check(t, "settings-groups.md", page)
}

// Package units knows settings only by their names, so it must agree with their types.
func TestSettingsHaveTheirGrammar(t *testing.T) {
	for _, r := range settingRules {
		spelling.CheckSetting(t, r.name, r.defaultValue, r.kind == Number)
	}
}
