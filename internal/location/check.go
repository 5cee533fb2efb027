package location

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"slices"
	"strings"
	"time"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/storage/bucket"
)

const (
	// checkDir is the prefix of the test objects, which a server's startup check uses too. The leader deletes old
	// objects there whose names have checkNameLength base-32 characters, so the objects of a killed check are
	// eventually removed.
	checkDir        = "check"
	checkNameLength = 26
	// maxClockDifference is the clock skew at which S3 and Azure reject signed requests.
	maxClockDifference = 15 * time.Minute
	// cleanupTimeout limits the time for deleting the test objects, which happens even after an interrupt.
	cleanupTimeout = 2 * time.Minute
	// toEnd is the length with which a read extends to the end of the object.
	toEnd = -1
)

// CheckOptions says how much [Check] writes.
type CheckOptions struct {
	// LargeBytes is the size of the large object; at least 2.
	LargeBytes int
	// ListedObjects is how many objects are written to test a long listing. It must be from 2 to 17,576 (26^3), because
	// their keys differ in three letters.
	ListedObjects int
}

// CheckResult is the result of one operation that [Check] has tried.
type CheckResult struct {
	Operation string
	Duration  time.Duration
	Err       error
}

// Check tries each operation that Zue needs from a bucket, and reports each result. It writes and deletes only objects
// with new random names, so it is harmless on a prefix that a cluster uses. If the first write fails, it tries only
// what a restore needs.
func Check(ctx context.Context, b bucket.Bucket, o CheckOptions, report func(CheckResult)) {
	// The keys share a random stem, to which c.key adds three letters.
	c := &checker{bucket: b, options: o, stem: checkDir + "/" + rand.Text()[:checkNameLength-3]}
	run := func(ctx context.Context, operation string, try func(context.Context) error) bool {
		if ctx.Err() != nil {
			return false
		}
		began := time.Now()
		err := try(ctx)
		report(CheckResult{operation, time.Since(began), err})
		return err == nil
	}
	writable := run(ctx, "write an object", c.write)
	run(ctx, "recognize a missing object", c.readMissing)
	run(ctx, "list an empty prefix", c.listEmpty)
	if !writable {
		return
	}
	run(ctx, "read the object", c.read)
	run(ctx, "read ranges of the object", c.readRanges)
	run(ctx, "list the object with its size and time", c.listOne)
	run(ctx, "keep the object if an upload is interrupted", c.interrupt)
	run(ctx, "replace the object with a large one", c.replace)
	run(ctx, "delete a missing object", c.deleteMissing)
	if run(ctx, "delete the object", c.deleteWritten) { // otherwise, many more objects would stay behind
		run(ctx, fmt.Sprintf("write and list %s", units.Count(o.ListedObjects, "object")), c.listMany)
	}
	cleanup, cancel := context.WithTimeout(context.WithoutCancel(ctx), cleanupTimeout)
	defer cancel()
	run(cleanup, "delete all objects of this check", c.deleteWritten)
}

// sample is the contents of the small test objects that [Check] writes.
const sample = "This object was written by zue-server check-bucket, and can be deleted.\n"

// checker holds the state of one run of [Check], which tests a bucket by writing, reading and deleting objects.
type checker struct {
	bucket  bucket.Bucket
	options CheckOptions
	stem    string   // the beginning of all its keys
	written []string // the keys that may exist
}

// key returns the key of the n-th test object: the common stem, followed by AAA for 0, AAB for 1, and so on.
func (c *checker) key(n int) string {
	const letters = 26
	return fmt.Sprintf("%s%c%c%c", c.stem, 'A'+n/letters/letters, 'A'+n/letters%letters, 'A'+n%letters)
}

func (c *checker) put(ctx context.Context, key string, data []byte) error {
	return c.bucket.Put(ctx, key, int64(len(data)), func(w io.Writer) error {
		_, err := w.Write(data)
		return err
	})
}

// expectRange reads a byte range of the first test object, and returns an error unless it equals want.
func (c *checker) expectRange(ctx context.Context, offset, length int, want []byte) error {
	body, err := c.bucket.Get(ctx, c.key(0), int64(offset), int64(length))
	if err != nil {
		return err
	}
	defer body.Close() // only read
	got, err := io.ReadAll(io.LimitReader(body, int64(len(want))+1))
	if err != nil {
		return err
	}
	if !bytes.Equal(got, want) {
		return fmt.Errorf("a read from byte %d did not return the %d bytes that the last complete upload stored there",
			offset, len(want))
	}
	return nil
}

// expectListing lists the test objects whose keys sort after afterKey. It returns an error unless exactly the keys in
// wantKeys are listed.
func (c *checker) expectListing(ctx context.Context, afterKey string, wantKeys []string) ([]bucket.Object, error) {
	objects, err := c.bucket.List(ctx, checkDir, afterKey)
	if err != nil {
		return nil, err
	}
	objects = slices.DeleteFunc(objects, func(o bucket.Object) bool { return !strings.HasPrefix(o.Key, c.stem) })
	if !slices.EqualFunc(objects, wantKeys, func(o bucket.Object, key string) bool { return o.Key == key }) {
		return nil, fmt.Errorf("the listing has %s, which are not the expected %d: it must show each write and deletion at once",
			units.Count(len(objects), "object"), len(wantKeys))
	}
	return objects, nil
}

// expectMissing returns an error unless the bucket reports that the object does not exist.
func (c *checker) expectMissing(ctx context.Context, key string) error {
	body, err := c.bucket.Get(ctx, key, 0, toEnd)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	_ = body.Close() // only read
	return fmt.Errorf("%s can be read although it should not exist", key)
}

// write stores the first test object, and remembers its key for the cleanup.
func (c *checker) write(ctx context.Context) error {
	c.written = []string{c.key(0)}
	return c.put(ctx, c.key(0), []byte(sample))
}

// readMissing checks that reading a test object that has not been written (number 1) fails with "does not exist".
func (c *checker) readMissing(ctx context.Context) error { return c.expectMissing(ctx, c.key(1)) }

// listEmpty checks that a directory without objects is listed as empty. It lists c.stem as a directory. The keys of the
// test objects begin with c.stem too, but no slash follows it, so they must not appear.
func (c *checker) listEmpty(ctx context.Context) error {
	objects, err := c.bucket.List(ctx, c.stem, "")
	if len(objects) > 0 {
		return fmt.Errorf("the listing has %s, which was never written", objects[0].Key)
	}
	return err
}

// read downloads the whole first test object, and checks its contents.
func (c *checker) read(ctx context.Context) error {
	return c.expectRange(ctx, 0, toEnd, []byte(sample))
}

// readRanges checks partial reads of the first test object: a range in the middle, one up to the end, one that crosses
// the end, and one that begins after the end.
func (c *checker) readRanges(ctx context.Context) error {
	data, end := []byte(sample), len(sample)
	return cmp.Or(
		c.expectRange(ctx, 5, 10, data[5:15]),
		c.expectRange(ctx, 5, toEnd, data[5:]),
		c.expectRange(ctx, end-3, 10, data[end-3:]),
		c.expectRange(ctx, end+1, 10, nil),
	)
}

// listOne checks that the only test object so far is listed with the correct size and a recent modification time.
func (c *checker) listOne(ctx context.Context) error {
	objects, err := c.expectListing(ctx, "", c.written)
	if err != nil {
		return err
	}
	o := objects[0]
	if o.Size != int64(len(sample)) {
		return fmt.Errorf("the listed size is %d bytes instead of %d", o.Size, len(sample))
	}
	if time.Since(o.Modified).Abs() > maxClockDifference {
		return fmt.Errorf("the new object has the time %s: check the clocks of this machine and of the provider",
			o.Modified.UTC().Format(time.RFC3339))
	}
	return nil
}

// interrupt verifies that an upload that fails halfway leaves the existing object unchanged.
func (c *checker) interrupt(ctx context.Context) error {
	interrupted := errors.New("the upload was interrupted on purpose")
	err := c.bucket.Put(ctx, c.key(0), int64(c.options.LargeBytes), func(w io.Writer) error {
		_, err := w.Write(make([]byte, c.options.LargeBytes/2))
		return cmp.Or(err, interrupted)
	})
	if !errors.Is(err, interrupted) {
		return cmp.Or(err, errors.New("the upload of half an object has succeeded"))
	}
	return c.read(ctx)
}

// replace overwrites the first test object with a large random one, and reads all of it back.
func (c *checker) replace(ctx context.Context) error {
	data := make([]byte, c.options.LargeBytes)
	rand.Read(data)
	if err := c.put(ctx, c.key(0), data); err != nil {
		return err
	}
	return c.expectRange(ctx, 0, toEnd, data)
}

// deleteMissing checks that deleting a test object that has not been written (number 1) is not an error.
func (c *checker) deleteMissing(ctx context.Context) error {
	return c.bucket.Delete(ctx, []string{c.key(1)})
}

// listMany writes many test objects, and checks two listings: of all objects, and of those after the first key.
func (c *checker) listMany(ctx context.Context) error {
	c.written = make([]string, c.options.ListedObjects)
	for i := range c.written {
		c.written[i] = c.key(i)
	}
	err := forEachKey(ctx, c.written, func(ctx context.Context, key string) error {
		return c.put(ctx, key, []byte(sample))
	})
	if err != nil {
		return err
	}
	if _, err := c.expectListing(ctx, "", c.written); err != nil {
		return err
	}
	_, err = c.expectListing(ctx, c.written[0], c.written[1:])
	return err
}

// deleteWritten deletes the test objects, and checks that they are gone.
func (c *checker) deleteWritten(ctx context.Context) error {
	if err := c.bucket.Delete(ctx, c.written); err != nil {
		return err
	}
	if _, err := c.expectListing(ctx, "", nil); err != nil {
		return err
	}
	return c.expectMissing(ctx, c.key(0))
}
