package groups

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/share"
)

func TestShareDefaultsChangeWithTheFormatLevel(t *testing.T) {
	raised := false
	quota := limit.NewQuota(1<<20, new(limit.Counter))
	m := New(Config{Members: quota, Offsets: quota, SafeDefaults: func() bool { return raised }})
	m.Tick(time.Now())
	start := func(group string, changes ...SettingChange) share.Settings {
		author := Author{Delegate: func(string) (string, error) { return "", nil }}
		c, err := m.Configure(group, author, changes, false)
		require.NoError(t, err)
		for _, r := range c.Control {
			require.NoError(t, m.Apply(&r))
		}
		_, err = m.Shares.Start(time.Now(), group, "", []share.Position{{}})
		require.NoError(t, err)
		return m.Shares.Settings(group)
	}
	require.False(t, start("old").ReadCommitted)
	require.False(t, start("old").WorkersStartEarliest)
	raised = true
	require.True(t, start("old").WorkersStartEarliest)
	require.True(t, start("old").ReadCommitted)
	require.False(t, start("old").KeepRetrying)
	require.True(t, start("new").KeepRetrying)
	require.False(t, start("limited", SettingChange{deliveryLimit.name, new("5")}).KeepRetrying)
	require.False(t, start("dead letters", SettingChange{deadLetterTopic.name, new("dead")}).KeepRetrying)
}
