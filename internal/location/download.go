package location

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"

	"github.com/zue-log/zue/storage/bucket"
)

// objectResponse is the response to a request for an object or a range of it. A missing header is an empty string.
type objectResponse struct {
	body                                io.ReadCloser
	etag, contentRange, contentEncoding string
}

// Get implements [bucket.Bucket]. If the response is cut short, the returned reader resumes the download.
func (b *remote) Get(ctx context.Context, key string, offset, length int64) (io.ReadCloser, error) {
	d := &download{bucket: b, ctx: ctx, key: key, offset: offset, bytesLeft: length}
	err := b.try(ctx, "read", key, d.open)
	if err == nil {
		return d, nil
	}
	_ = d.Close() // open may have succeeded just before ctx ended
	if responseIn(err).status == http.StatusRequestedRangeNotSatisfiable {
		// The offset is beyond the last byte of the object, which is not an error.
		return http.NoBody, nil
	}
	// Report "does not exist" only if the error is a 404 that a listing confirms.
	if err := b.confirmMissing(ctx, key, err); err != nil {
		return nil, err
	}
	return nil, fmt.Errorf("read %s: %w", bucket.Join(b, key), fs.ErrNotExist)
}

// download reads a byte range of an object, and resumes with a new request if the connection breaks.
type download struct {
	bucket    *remote
	ctx       context.Context
	key       string
	offset    int64 // of the next byte
	bytesLeft int64 // bytes still to read; negative means up to the end of the object
	size      int64 // of the object; 0 if no response has stated it
	etag      string
	body      io.ReadCloser // nil after an error
}

// open starts or resumes the download: it requests the unread bytes, and stores the response in d.body. If the
// download has no length limit, it passes the length 0, which means "up to the end".
func (d *download) open() error {
	response, err := d.bucket.service.get(d.ctx, d.bucket.wholeKey(d.key), d.offset, max(d.bytesLeft, 0))
	if err != nil {
		return err
	}
	if err := d.seek(response); err != nil {
		_ = response.body.Close() // only read
		return err
	}
	d.body = response.body
	d.etag = response.etag
	return nil
}

// seek positions the body of a new response at d.offset, by discarding any earlier bytes. That is needed because HTTP
// allows a server to ignore Range. seek fails if the response cannot continue the download. It also sets d.size, if
// the response states the object's size.
func (d *download) seek(response objectResponse) error {
	// Comparing ETags here, instead of sending If-Match, does not depend on the provider's support for conditional
	// requests.
	if d.etag != "" && response.etag != d.etag {
		return errors.New("the object was replaced during the download")
	}
	if response.contentEncoding == "gzip" {
		return errors.New("the provider or a proxy has compressed the response although the request forbids it")
	}
	var first, last int64
	if response.contentRange != "" {
		fields, _ := fmt.Sscanf(response.contentRange, "bytes %d-%d/%d", &first, &last, &d.size) // the size may be "*"
		if fields < 2 || first > d.offset {
			return fmt.Errorf("the response has the range %q instead of one that begins at byte %d",
				response.contentRange, d.offset)
		}
	}
	_, err := io.CopyN(io.Discard, response.body, d.offset-first)
	if err == io.EOF { // the object ends before the offset
		return nil
	}
	return err
}

// finished reports whether the requested range, or the rest of the object, has been read completely.
func (d *download) finished() bool { return d.bytesLeft == 0 }

// connected reports whether the download has an open HTTP response to read from.
func (d *download) connected() bool { return d.body != nil }

// Read implements io.Reader. If the connection breaks, it resumes the download with a new request.
func (d *download) Read(p []byte) (int, error) {
	if d.bytesLeft > 0 { // negative if the download has no length limit
		p = p[:min(int64(len(p)), d.bytesLeft)]
	}
	var n int
	var err error
	if !d.finished() && d.connected() {
		n, err = d.readBody(p) // an error disconnects the download, which is resumed below
	}
	if errors.Is(err, errSilent) && d.bucket.patience != nil {
		d.bucket.patience.announce(d.bucket.explain("read", d.key, errSilent, nil))
	}
	if d.finished() {
		return n, io.EOF
	}
	if n > 0 || d.connected() {
		return n, nil
	}
	// The response has failed, and no bytes were read. Request the rest of the object, with retries.
	err = d.bucket.try(d.ctx, "read", d.key, func() (err error) {
		if err := d.open(); err != nil {
			return err
		}
		n, err = d.readBody(p)
		return err
	})
	return n, err
}

// readBody reads from the current HTTP response, and advances the download. If the read fails, it closes the response,
// so that the next Read sends a new request. It suppresses the error if it has read some bytes, or if the download is
// complete.
func (d *download) readBody(p []byte) (int, error) {
	n, err := d.body.Read(p)
	d.offset += int64(n)
	d.bytesLeft -= int64(n)
	if err == nil {
		return n, nil
	}
	_ = d.Close() // only read
	// EOF completes the download only at the end of the object. Before that, the server has merely sent a shorter range
	// than was requested.
	if err == io.EOF && d.offset >= d.size {
		d.bytesLeft = 0
	}
	if n > 0 || d.finished() {
		return n, nil
	}
	return 0, err
}

// Close implements io.Closer.
func (d *download) Close() error {
	body := cmp.Or[io.ReadCloser](d.body, http.NoBody)
	d.body = nil
	return body.Close()
}
