package client

import (
	"context"
	"time"

	"golang.org/x/sync/errgroup"
)

const (
	// maxSearches is the number of connections that OffsetsForTime may use.
	maxSearches = 32
	// slowSearch is how long all connections of OffsetsForTime must be busy before it opens a further one.
	slowSearch = 5 * time.Millisecond
)

// OffsetsForTime returns the result of [Partition.OffsetForTime] for each of the partitions. A search in tiered storage
// can be slow, and a server handles the requests of one connection in order. If searches are slow, OffsetsForTime
// therefore opens more connections, and runs up to 32 searches in parallel.
func (c *Client) OffsetsForTime(ctx context.Context, partitions []*Partition, t time.Time) ([]uint64, error) {
	offsets := make([]uint64, len(partitions))
	searches, ctx := errgroup.WithContext(ctx)
	idle := make(chan *link, maxSearches)
	idle <- c.readLink
	var borrowed []*link
	for i, p := range partitions {
		var slow <-chan time.Time
		if 1+len(borrowed) < maxSearches {
			slow = time.After(slowSearch)
		}
		var l *link
		select {
		case l = <-idle:
		case <-slow:
			l = c.borrowLink()
			borrowed = append(borrowed, l)
		}
		searches.Go(func() (err error) {
			offsets[i], err = p.offsetForTime(ctx, l, t)
			idle <- l
			return err
		})
	}
	err := searches.Wait()
	for _, l := range borrowed {
		c.returnLink(l, err)
	}
	return offsets, err
}
