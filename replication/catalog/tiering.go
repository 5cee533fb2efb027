package catalog

import (
	"fmt"
	"strconv"
)

// Tiering says which records of a partition move to the bucket. KIP-405 and KIP-950 define its settings.
type Tiering struct {
	// Enabled is remote.storage.enable. Uploads means that records actually move to the bucket: copying is not
	// disabled, and a local retention is set. Without Uploads, LocalMillis, LocalBytes and ObjectBytes are zero.
	Enabled, Uploads bool
	DeleteOnDisable  bool
	// LocalMillis and LocalBytes are the local retention; -1: no limit.
	LocalMillis, LocalBytes int64
	// ObjectBytes is segment.bytes, which limits the size of an object.
	ObjectBytes int64
}

// sameAsRetention is the default of local.retention.ms and local.retention.bytes: the same as the total retention.
const sameAsRetention = -2

// value returns the value of a setting, or Kafka's default.
func (t *settingTable) value(s Setting) string {
	if !t.has(s) {
		return s.KafkaDefault()
	}
	return t[s].Value
}

func (t *settingTable) isTrue(s Setting) bool { return t.value(s) == "true" }

func (t *settingTable) number(s Setting) int64 {
	n, _ := strconv.ParseInt(t.value(s), 10, 64) // stored values are always valid
	return n
}

// tiering parses a topic's settings for tiered storage. Records are uploaded only if the topic has a local retention.
func (s settings) tiering() Tiering {
	t := s.table()
	out := Tiering{Enabled: t.isTrue(RemoteStorage), DeleteOnDisable: t.isTrue(RemoteDeleteOnDisable)}
	// As in Kafka, a local retention of -2 means "the same as the total retention". Records then stay local until they
	// expire, so treat it like -1, which means no local limit.
	millis, bytes := max(t.number(LocalRetentionMillis), -1), max(t.number(LocalRetentionBytes), -1)
	hasLocalLimit := millis >= 0 || bytes >= 0
	out.Uploads = out.Enabled && !t.isTrue(RemoteCopyDisable) && hasLocalLimit
	if out.Uploads {
		out.LocalMillis, out.LocalBytes = millis, bytes
		out.ObjectBytes = t.number(SegmentBytes)
	}
	return out
}

// DropsObjects reports whether a partition must lose its records in the bucket, because tiering was turned off.
func (p *Policy) DropsObjects() bool { return !p.Tiering.Enabled && p.Tiering.DeleteOnDisable }

// checkTiering rejects the tiered storage settings that Kafka rejects. s holds the topic's new settings. wasTiered says
// that the topic has used tiered storage so far. After tiering is turned off, the caller must keep passing true until
// all objects are deleted, so that a second change cannot withdraw the permission to delete them.
func (s settings) checkTiering(wasTiered bool, defaults Policy) error {
	p := s.policy(defaults)
	switch {
	case !p.Tiering.Enabled && wasTiered && !p.Tiering.DeleteOnDisable:
		return settingError(fmt.Sprintf(
			"%s=false deletes the records in the bucket, so it needs %s=true; "+
				"to keep them and upload no others, set %s=true",
			RemoteStorage, RemoteDeleteOnDisable, RemoteCopyDisable))
	case !p.Tiering.Enabled:
		return nil
	case p.Compact:
		return settingError(fmt.Sprintf("%s=true: compacted topics stay local, so it needs %s=delete",
			RemoteStorage, CleanupPolicy))
	}
	// Check each local retention limit against the total one.
	t := s.table()
	if err := t.checkLocal(LocalRetentionBytes, RetentionBytes, p.RetentionBytes); err != nil {
		return err
	}
	return t.checkLocal(LocalRetentionMillis, RetentionMillis, p.RetentionMillis)
}

// checkLocal checks that a local retention, such as local.retention.ms, does not exceed the topic's total retention,
// such as retention.ms. If uploads are disabled, the two must be equal. A value of -1 means no limit, and -2
// (sameAsRetention) means the same as the total.
func (t *settingTable) checkLocal(localSetting, totalSetting Setting, totalValue int64) error {
	switch n := t.number(localSetting); {
	case n == sameAsRetention || n == totalValue:
	case t.isTrue(RemoteCopyDisable):
		return settingError(fmt.Sprintf("%s=%d: with %s=true, it must be -2 or equal %s",
			localSetting, n, RemoteCopyDisable, totalSetting))
	case totalValue >= 0 && (n < 0 || n > totalValue):
		return settingError(fmt.Sprintf("%s=%d: must not exceed %s, which is %d",
			localSetting, n, totalSetting, totalValue))
	}
	return nil
}
