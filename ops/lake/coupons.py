"""The coupons that stand for users in rollups, computed independently of the node.

The originals are `protocol/src/hash/identity.rs` and `protocol/src/metric/aggregate/registers.rs`.
"""
import collections
import struct

WORD = (1 << 64) - 1
# The seed of Apache DataSketches.
SEED = 9_001
SLOT_BITS = 26
# A hash with this upper half is taken for a coupon.
COUPON_MARK = 0x7A3C91E5


def rotated(word, bits):
    return (word << bits | word >> (64 - bits)) & WORD


def siphash(key, message):
    """SipHash-2-4. The key is two words."""
    state = [half ^ start for half, start in zip(key * 2, struct.unpack(">4Q", b"somepseudorandomlygeneratedbytes"))]

    def rounds(number):
        a, b, c, d = state
        for _ in range(number):
            a, c = (a + b) & WORD, (c + d) & WORD
            b, d = rotated(b, 13) ^ a, rotated(d, 16) ^ c
            a, c = (rotated(a, 32) + d) & WORD, (c + b) & WORD
            b, d = rotated(b, 17) ^ c, rotated(d, 21) ^ a
            c = rotated(c, 32)
        state[:] = a, b, c, d

    for (word,) in struct.iter_unpack("<Q", message + bytes(7 - len(message) % 8) + bytes([len(message) % 256])):
        state[3] ^= word
        rounds(2)
        state[0] ^= word
    state[2] ^= 0xFF
    rounds(4)
    return state[0] ^ state[1] ^ state[2] ^ state[3]


def mixed(word):
    for factor in (0xFF51AFD7ED558CCD, 0xC4CEB9FE1A85EC53):
        word = (word ^ word >> 33) * factor & WORD
    return word ^ word >> 33


def coupon_of(hashed):
    """From MurmurHash3 x64 128 of the eight bytes: a slot, and above it the value of the register."""
    if hashed >> 32 == COUPON_MARK:
        return hashed & 0xFFFFFFFF
    key = rotated(hashed * 0x87C37B91114253D5 & WORD, 31) * 0x4CF5AD432745937F & WORD
    low = ((SEED ^ key ^ 8) + (SEED ^ 8)) & WORD
    low, high = mixed(low), mixed(((SEED ^ 8) + low) & WORD)
    low = (low + high) & WORD
    high = (high + low) & WORD
    return low % (1 << SLOT_BITS) | (min(64 - high.bit_length(), 62) + 1) << SLOT_BITS


def users_by_coupon(secret, users):
    """Groups the ids of users by their coupon under a tenant's secret."""
    key = [siphash(struct.unpack("<2Q", secret), bytes([1, half])) for half in (0, 1)]
    groups = collections.defaultdict(list)
    for user in sorted(users):
        groups[coupon_of(max(siphash(key, user.encode()), 1))].append(user)
    return groups
