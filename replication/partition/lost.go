package partition

import (
	"errors"
	"time"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/repository"
)

// A reader skips a stub only if its batch is missing or damaged, and an operator has also accepted that loss, which a
// marker next to the bundle records. An empty or wrong bucket has no markers, and so makes no reader skip anything.

const (
	// lostLifetime is how long the cache remembers that a batch is lost. It is short, because the operator may put the
	// bundle back.
	lostLifetime = 3 * time.Second
	// maxUnreadable is the capacity of [Cache.Unreadable].
	maxUnreadable = 64
)

// Unreadable returns a channel with the stubs whose downloads have failed because of a missing or damaged bundle.
// Stubs are dropped while the channel is full. It is nil in a simulation, and for a nil cache.
func (c *Cache) Unreadable() <-chan batch.Stub {
	if c == nil {
		return nil
	}
	return c.unreadable
}

// noteFailure passes a stub to [Cache.Unreadable] if err says that its bundle is missing or damaged.
func (c *Cache) noteFailure(stub batch.Stub, err error) {
	if affectsOneObject(err) {
		select {
		case c.unreadable <- stub:
		default:
		}
	}
}

// isLost reports whether [Reader.resolve] has found that the loss of a batch was accepted.
func isLost(b storage.PartitionBatch) bool { return b.Body == nil }

// skipLost is called when the download of the first of the parts has failed with err. If the loss of its bundle was
// accepted, skipLost completes the parts that err applies to as lost, and returns their number.
func (c *Cache) skipLost(parts []*cacheEntry, err error) int {
	if !affectsOneObject(err) {
		return 0
	}
	// If the marker cannot be read, the reader gets err, and retries.
	if accepted, _ := repository.IsLossAccepted(c.ctx, c.opts.Bucket, parts[0].key.bundle); !accepted {
		return 0
	}
	if errors.Is(err, repository.ErrDamaged) {
		parts = parts[:1] // the bundle's other batches may be intact
	}
	for _, p := range parts {
		p.lostAt = time.Now()
		c.markDownloaded(p, 0)
	}
	return len(parts)
}

// forgetIfLongLost removes a batch that was found to be lost more than lostLifetime ago. The caller holds c.mu.
func (c *Cache) forgetIfLongLost(key cacheKey) {
	if p := c.parts[key]; p != nil && p.downloaded() && p.lost() && time.Since(p.lostAt) > lostLifetime {
		c.evict(p)
	}
}

func (p *cacheEntry) lost() bool { return !p.lostAt.IsZero() }
