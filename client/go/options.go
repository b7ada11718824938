package raftlock

import (
	"slices"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"
)

// The bounds of the protocol.
const (
	nameBytesMax     = 512
	ownerBytesMax    = 256
	metadataBytesMax = 4096
	namesMax         = 64
	ttlMax           = 24 * time.Hour
	keepMax          = 366 * 24 * time.Hour
)

// endless is a wait that never ends, and that can still be added to a time.
const endless = 100 * 365 * 24 * time.Hour

// Option changes how a lock is taken.
type Option func(*terms)

// Wait limits the wait for the lock, which then fails with [ErrNotAcquired]. Wait(0) only tries.
// Any other wait is at least 1 ms. By default, the wait lasts as long as its context.
func Wait(limit time.Duration) Option { return func(t *terms) { t.wait = min(max(limit, 0), endless) } }

// TTL says how long the lock stays held without a renewal: 1 second to 24 hours, by default 30 seconds.
func TTL(ttl time.Duration) Option { return func(t *terms) { t.ttl = ttl } }

// Also adds names. All are held together, or none. A lock has at most 64 names.
func Also(names ...string) Option { return func(t *terms) { t.names = append(t.names, names...) } }

// Shared takes the lock beside other shared holders.
func Shared() Option { return func(t *terms) { t.shared = true } }

// Permits takes count of the capacity permits of a lock.
func Permits(count, capacity int) Option {
	return func(t *terms) { t.counted, t.permits, t.capacity = true, count, capacity }
}

// Metadata adds an entry that others see in [Holder]. All keys and values together have at most 4 KiB.
func Metadata(key, value string) Option { return func(t *terms) { t.metadata[key] = value } }

// terms are what a caller wants.
type terms struct {
	names             []string
	ttl, wait         time.Duration
	shared, counted   bool
	permits, capacity int
	metadata          map[string]string
}

func newTerms(name string, options []Option) terms {
	t := terms{names: []string{name}, ttl: 30 * time.Second, wait: endless, metadata: map[string]string{}}
	for _, option := range options {
		option(&t)
	}
	return t
}

func (t terms) mode() string {
	switch {
	case t.counted:
		return "MODE_PERMITS"
	case t.shared:
		return "MODE_SHARED"
	}
	return ""
}

func (t terms) check() error {
	metadataBytes := 0
	for key, value := range t.metadata {
		if !utf8.ValidString(key) || !utf8.ValidString(value) {
			return invalid("the metadata %q is not UTF-8", key)
		}
		metadataBytes += len(key) + len(value)
	}
	switch {
	case t.ttl < time.Second || t.ttl > ttlMax:
		return invalid("a TTL is 1 second to 24 hours, not %v", t.ttl)
	case t.wait > 0 && t.wait < time.Millisecond:
		return invalid("a Wait is 0 or at least 1 ms, not %v: give it a unit, as in 5*time.Second", t.wait)
	case len(t.names) > namesMax:
		return invalid("a lock has at most %d names, not %d", namesMax, len(t.names))
	case t.shared && t.counted:
		return invalid("Shared and Permits do not go together")
	case t.counted && (t.permits < 1 || t.permits > t.capacity):
		return invalid("permits are 1 to the capacity, not %d of %d", t.permits, t.capacity)
	case metadataBytes > metadataBytesMax:
		return invalid("metadata has at most %d bytes, not %d", metadataBytesMax, metadataBytes)
	}
	for i, name := range t.names {
		if err := checkName(name); err != nil {
			return err
		} else if slices.Contains(t.names[:i], name) {
			return invalid("the name %q is given twice", name)
		}
	}
	return nil
}

func checkName(name string) error { return checkText("a name", name, nameBytesMax) }

// checkText cannot be left to the servers: JSON replaces bytes that are not UTF-8, and two names would become one.
func checkText(what, text string, bytesMax int) error {
	if text == "" || len(text) > bytesMax || !utf8.ValidString(text) || strings.ContainsFunc(text, unicode.IsControl) {
		return invalid("%s is 1 to %d bytes of UTF-8 without control characters, not %.40q", what, bytesMax, text)
	}
	return nil
}
