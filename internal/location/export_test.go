package location

import (
	"context"
	"net"

	"github.com/zue-log/zue/storage/bucket"
)

// OpenAt is like Open, but connects to one address for all host names.
func OpenAt(ctx context.Context, location, address string) (bucket.Bucket, error) {
	return open(ctx, location, false, func(ctx context.Context, network, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, network, address)
	})
}

// OpenWith is like Open, but gets its connections from dial.
func OpenWith(ctx context.Context, location string, dial dialFunc) (bucket.Bucket, error) {
	return open(ctx, location, false, dial)
}
