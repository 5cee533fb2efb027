package web

import (
	"errors"
	"strconv"
	"time"

	"github.com/zue-log/zue/internal/filter"
	"github.com/zue-log/zue/internal/recordtext"
	"github.com/zue-log/zue/server/internal/errcode"
)

// A filter may take freeFilterSteps for each record, and one more for each byte of the record. Each further step counts
// as a byte against the user's quota.
const freeFilterSteps = 1000

// filterMeter accounts for a filter's memory and time, and ends the evaluation if nobody waits for its result.
type filterMeter struct{ codec *codec }

// Take implements [filter.Meter].
func (m filterMeter) Take(n int) error { return m.codec.caller.Meter.Take(n) }

// Yield implements [filter.Meter].
func (m filterMeter) Yield() error {
	m.codec.endSlice()
	meter := m.codec.caller.Meter
	meter.Yield()
	if meter.Gone() {
		return errcode.New(errcode.Overloaded, "the client has closed the connection")
	}
	return nil
}

// filterTimer measures the time of a filter for several records at once, because reading the clock around each small
// record would add a tenth to it.
type filterTimer struct {
	began time.Time // zero: the timer is not running
	// stepsLeft is the work until the clock is read again. It begins at 0, so the first record is measured by itself.
	stepsLeft int
}

func (t *filterTimer) start() {
	if t.began.IsZero() {
		t.began = time.Now()
	}
}

// stop ends the evaluation of a record. After about 50 µs of work, it adds the time to c.
func (t *filterTimer) stop(steps int, c *codec) {
	const stepsPerRecord, stepsPerReading = 20, 1000
	t.stepsLeft -= stepsPerRecord + steps
	if t.stepsLeft < 0 {
		c.finishStep(t.began)
		*t = filterTimer{stepsLeft: stepsPerReading}
	}
}

// compileFilter sets r.filter from the parameter "filter", and reserves its memory for the rest of the request.
func (r *readRequest) compileFilter() error {
	if r.Filter == "" {
		return nil
	}
	// The limit on concurrent conversions bounds the processors and the temporary memory that compiling can take.
	if err := r.codec.acquire(0); err != nil {
		return err
	}
	var err error
	r.filter, err = filter.Compile(r.Filter)
	r.codec.release()
	if err != nil {
		return errcode.New(invalidFilter, "filter: %v", err)
	}
	r.headMemory += r.filter.Memory()
	return r.Meter.Take(r.filter.Memory())
}

// passesFilter reports whether rec passes the request's filter, if there is one. If the filter cannot decide that, it
// sets r.codec.failure, so that the read ends before rec.
func (r *readRequest) passesFilter(rec *recordtext.Record) bool {
	if r.filter == nil {
		return true
	}
	r.codec.filterTimer.start()
	defer func() { r.codec.filterTimer.stop(r.filter.Steps, r.codec) }()
	defer r.Meter.Keep(r.Meter.Taken())
	matches, err := r.filter.Matches(rec, filterMeter{r.codec})
	// Without this, a user with a small quota could keep the processors busy by filtering tiny records.
	if excess := r.filter.Steps - freeFilterSteps - sizeOf(&rec.Record); excess > 0 {
		r.caller.Rates().ChargeReadWork(excess)
	}
	// With a small --max-memory, the limit for one request can be lower than the filter's own.
	if errors.Is(err, filter.ErrLimit) || errors.Is(err, errcode.TooLarge) {
		err = errcode.New(filterLimit, "%v", err)
	}
	r.codec.failure = err
	return matches
}

// appendFilterErrors appends the members of a page that report on which records the filter has failed, if on any.
func (r *readRequest) appendFilterErrors(dst []byte) []byte {
	if r.filter == nil || r.filter.Failures == 0 {
		return dst
	}
	dst = strconv.AppendInt(append(dst, `,"filter_errors":`...), int64(r.filter.Failures), 10)
	return recordtext.AppendMember(append(dst, ','), "filter_error", []byte(r.filter.FirstFailure))
}
