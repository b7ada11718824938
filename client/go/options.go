package raftlock

import (
	"cmp"
	"slices"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"
)

// The protocol's limits.
const (
	nameBytesMax     = 512
	ownerBytesMax    = 256
	metadataBytesMax = 4096
	reasonBytesMax   = 256
	lockDelayMax     = time.Minute
	namesMax         = 64
	ttlMax           = 24 * time.Hour
	keepMax          = 366 * 24 * time.Hour
)

const defaultTTL = 30 * time.Second

// endless stands for an unlimited duration, but is small enough to add to a time without overflow.
const endless = 100 * 365 * 24 * time.Hour

// Option configures how a lock is acquired.
type Option func(*terms)

// Wait sets how long to wait for the lock before failing with [ErrNotAcquired]. Wait(0) tries once
// without waiting. A positive limit must be at least 1 ms. By default, the call waits until its
// context is done.
func Wait(limit time.Duration) Option {
	return func(t *terms) { t.wait = min(max(limit, 0), endless) }
}

// TTL sets the lease TTL: how long the lock stays held without a renewal. It must be between 1
// second and 24 hours, and defaults to [Config.TTL]. The TTL does not limit how long the lock is
// held; [MaxHold] does.
func TTL(ttl time.Duration) Option { return func(t *terms) { t.ttl = ttl } }

// MaxHold limits how long the lock is held, counted from the acquisition. At the limit, the lock is
// lost with the cause [CauseMaxHold] and is no longer renewed. It becomes free when you release it
// or its lease expires. MaxHold(0) means no limit. Defaults to [Config.MaxHold].
func MaxHold(limit time.Duration) Option { return func(t *terms) { t.maxHold = limit } }

// NoAutoRenew turns off background renewals. The lock is lost after 90% of its TTL unless you call
// [Lock.Extend].
func NoAutoRenew() Option { return func(t *terms) { t.noAutoRenew = true } }

// LockDelay keeps a lost lock unavailable for up to 60 seconds after its TTL, so that requests in
// flight can drain. The delay also follows work that was canceled, except in [Client.Lead]. A
// normal release frees the lock immediately. The TTL and the delay may total 24 hours.
func LockDelay(delay time.Duration) Option { return func(t *terms) { t.delay = delay } }

// Also adds lock names to the request, up to 64 in total. The call acquires all of them or none.
func Also(names ...string) Option { return func(t *terms) { t.names = append(t.names, names...) } }

// Shared acquires the lock in shared mode, like the read side of a read-write lock.
func Shared() Option { return func(t *terms) { t.shared = true } }

// Permits treats the lock as a semaphore with the given capacity, and acquires count permits.
func Permits(count, capacity int) Option {
	return func(t *terms) { t.counted, t.permits, t.capacity = true, count, capacity }
}

// Metadata attaches a key-value pair that other clients see in [Holder]. Keys and values may total
// 4 KiB.
func Metadata(key, value string) Option {
	return func(t *terms) {
		if t.metadata == nil {
			t.metadata = map[string]string{}
		}
		t.metadata[key] = value
	}
}

// terms are the settings of one acquisition: the client's defaults with the caller's options
// applied.
type terms struct {
	names             []string
	ttl, wait         time.Duration
	delay, maxHold    time.Duration
	noAutoRenew       bool
	shared, counted   bool
	asyncRelease      bool
	marksDone         bool // only for Once and Every
	permits, capacity int
	metadata          map[string]string
	minGap            *time.Duration
	startedAt         *time.Time
	onSkip            func(time.Duration)
	run               *scheduledRun // only for Every
	candidate         *candidate    // only for Lead
}

func (c *Client) newTerms(name string, options []Option) terms {
	t := c.defaults
	t.names = []string{name}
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

func (t terms) isExclusive() bool { return t.mode() == "" }

// isMarkable reports whether the lock can be marked done.
func (t terms) isMarkable() bool { return len(t.names) == 1 && t.isExclusive() }

func (t terms) check() error {
	if err := cmp.Or(checkMetadata(t.metadata), checkTTL(t.ttl, t.delay), checkSpan("Wait", t.wait), checkSpan("MaxHold", t.maxHold)); err != nil {
		return err
	}
	switch {
	case len(t.names) > namesMax:
		return invalid("at most %d lock names are allowed, got %d", namesMax, len(t.names))
	case t.shared && t.counted:
		return invalid("Shared and Permits cannot be combined")
	case t.counted && (t.permits < 1 || t.permits > t.capacity):
		return invalid(
			"permits must be between 1 and the capacity, got %d of %d", t.permits, t.capacity,
		)
	case t.run == nil && (t.minGap != nil || t.startedAt != nil || t.onSkip != nil):
		return invalid("MinGap, StartedAt and OnSkip can only be used with Every")
	}
	for i, name := range t.names {
		if err := checkName(name); err != nil {
			return err
		} else if slices.Contains(t.names[:i], name) {
			return invalid("duplicate lock name %q", name)
		}
	}
	return nil
}

func checkTTL(ttl, delay time.Duration) error {
	switch {
	case ttl < time.Second || ttl > ttlMax:
		return invalid("TTL must be between 1s and 24h, got %v", ttl)
	case delay > lockDelayMax:
		return invalid("LockDelay must be at most 60s, got %v", delay)
	case ttl+delay > ttlMax:
		return invalid("TTL and LockDelay must total at most 24h, got %v", ttl+delay)
	}
	return checkSpan("LockDelay", delay)
}

// checkSpan catches a duration without a unit.
func checkSpan(what string, span time.Duration) error {
	if span != 0 && span < time.Millisecond {
		return invalid(
			"%s must be 0 or at least 1 ms, got %v; add a unit, as in 5*time.Second", what, span,
		)
	}
	return nil
}

func checkKeep(keep time.Duration) error {
	if keep < time.Second || keep > keepMax {
		return invalid("keep must be between 1 second and 366 days, got %v", keep)
	}
	return nil
}

func checkMetadata(metadata map[string]string) error {
	size := 0
	for key, value := range metadata {
		if !utf8.ValidString(key) || !utf8.ValidString(value) {
			return invalid("metadata entry %q is not valid UTF-8", key)
		}
		size += len(key) + len(value)
	}
	if size > metadataBytesMax {
		return invalid("metadata must be at most %d bytes, got %d", metadataBytesMax, size)
	}
	return nil
}

func checkPrefix(prefix string) error {
	if prefix == "" {
		return nil
	}
	return checkText("prefix", prefix, nameBytesMax)
}

func checkName(name string) error { return checkText("lock name", name, nameBytesMax) }

// checkText validates text on the client, because JSON encoding replaces invalid UTF-8, which could
// make two names identical.
func checkText(what, text string, bytesMax int) error {
	hasValidLength := text != "" && len(text) <= bytesMax
	if !hasValidLength || !utf8.ValidString(text) || strings.ContainsFunc(text, unicode.IsControl) {
		return invalid(
			"%s must be 1 to %d bytes of UTF-8 without control characters, got %.40q",
			what,
			bytesMax,
			text,
		)
	}
	return nil
}
