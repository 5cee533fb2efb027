package cleaner

import (
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
)

// WouldExpire returns the log start offsets that would follow at the time now, in milliseconds since 1970, if limit
// were the default of a setting: catalog.RetentionMillis or catalog.RetentionBytes. It changes nothing, and fails like
// [Cleaner.Expired].
func WouldExpire(
	log *storage.Log, topics *catalog.Reader, now int64, setting catalog.Setting, limit int64,
) (starts []catalog.Start, err error) {
	limitOf := func(s catalog.Setting) func(*catalog.Policy) int64 {
		return func(p *catalog.Policy) int64 {
			if s != setting || !p.Delete || p.Direct && s == catalog.RetentionBytes {
				return -1
			}
			return unlessImporting(p, limit)
		}
	}
	e := expiry{log: log, catalog: topics, retention: retention{
		millis: limitOf(catalog.RetentionMillis), bytes: limitOf(catalog.RetentionBytes), includesTiered: true,
	}}
	all, err := e.expireAll(now)
	for _, s := range all {
		if !topics.HasSetting(s.Partition, setting) {
			starts = append(starts, s)
		}
	}
	return starts, err
}
