"""The digits and numerals of Unicode 14, as in CPython 3.11. ``_additions`` builds the methods of ``str`` on them."""

from _bisect import bisect_right

_ZEROS = (
    "\u0030\u0660\u06f0\u07c0\u0966\u09e6\u0a66\u0ae6\u0b66\u0be6\u0c66\u0ce6\u0d66\u0de6\u0e50\u0ed0\u0f20\u1040\u1090"
    "\u17e0\u1810\u1946\u19d0\u1a80\u1a90\u1b50\u1bb0\u1c40\u1c50\ua620\ua8d0\ua900\ua9d0\ua9f0\uaa50\uabf0\uff10"
    "\U000104a0\U00010d30\U00011066\U000110f0\U00011136\U000111d0\U000112f0\U00011450\U000114d0\U00011650\U000116c0"
    "\U00011730\U000118e0\U00011950\U00011c50\U00011d50\U00011da0\U00016a60\U00016ac0\U00016b50\U0001d7ce\U0001d7d8"
    "\U0001d7e2\U0001d7ec\U0001d7f6\U0001e140\U0001e2f0\U0001e950\U0001fbf0"
)
"""The first of the ten decimal digits of each script."""
_OTHER_DIGITS = (
    "\u00b2\u00b4\u00b9\u00ba\u1369\u1372\u19da\u19db\u2070\u2071\u2074\u207a\u2080\u208a\u2460\u2469\u2474\u247d\u2488"
    "\u2491\u24ea\u24eb\u24f5\u24fe\u24ff\u2500\u2776\u277f\u2780\u2789\u278a\u2793\U00010a40\U00010a44\U00010e60"
    "\U00010e69\U00011052\U0001105b\U0001f100\U0001f10b"
)
"""The start and the stop of each range of digits that are not decimal, such as superscripts."""
_OTHER_NUMERALS = (
    "\u00bc\u00bf\u09f4\u09fa\u0b72\u0b78\u0bf0\u0bf3\u0c78\u0c7f\u0d58\u0d5f\u0d70\u0d79\u0f2a\u0f34\u1372\u137d\u16ee"
    "\u16f1\u17f0\u17fa\u2150\u2183\u2185\u218a\u2469\u2474\u247d\u2488\u2491\u249c\u24eb\u24f5\u24fe\u24ff\u277f\u2780"
    "\u2789\u278a\u2793\u2794\u2cfd\u2cfe\u3007\u3008\u3021\u302a\u3038\u303b\u3192\u3196\u3220\u322a\u3248\u3250\u3251"
    "\u3260\u3280\u328a\u32b1\u32c0\u3405\u3406\u3483\u3484\u382a\u382b\u3b4d\u3b4e\u4e00\u4e01\u4e03\u4e04\u4e07\u4e08"
    "\u4e09\u4e0a\u4e5d\u4e5e\u4e8c\u4e8d\u4e94\u4e95\u4e96\u4e97\u4ebf\u4ec1\u4edf\u4ee0\u4ee8\u4ee9\u4f0d\u4f0e\u4f70"
    "\u4f71\u5104\u5105\u5146\u5147\u5169\u516a\u516b\u516c\u516d\u516e\u5341\u5342\u5343\u5346\u534c\u534d\u53c1\u53c5"
    "\u56db\u56dc\u58f1\u58f2\u58f9\u58fa\u5e7a\u5e7b\u5efe\u5f00\u5f0c\u5f0f\u5f10\u5f11\u62fe\u62ff\u634c\u634d\u67d2"
    "\u67d3\u6f06\u6f07\u7396\u7397\u767e\u767f\u8086\u8087\u842c\u842d\u8cae\u8caf\u8cb3\u8cb4\u8d30\u8d31\u9621\u9622"
    "\u9646\u9647\u964c\u964d\u9678\u9679\u96f6\u96f7\ua6e6\ua6f0\ua830\ua836\uf96b\uf96c\uf973\uf974\uf978\uf979\uf9b2"
    "\uf9b3\uf9d1\uf9d2\uf9d3\uf9d4\uf9fd\uf9fe\U00010107\U00010134\U00010140\U00010179\U0001018a\U0001018c\U000102e1"
    "\U000102fc\U00010320\U00010324\U00010341\U00010342\U0001034a\U0001034b\U000103d1\U000103d6\U00010858\U00010860"
    "\U00010879\U00010880\U000108a7\U000108b0\U000108fb\U00010900\U00010916\U0001091c\U000109bc\U000109be\U000109c0"
    "\U000109d0\U000109d2\U00010a00\U00010a44\U00010a49\U00010a7d\U00010a7f\U00010a9d\U00010aa0\U00010aeb\U00010af0"
    "\U00010b58\U00010b60\U00010b78\U00010b80\U00010ba9\U00010bb0\U00010cfa\U00010d00\U00010e69\U00010e7f\U00010f1d"
    "\U00010f27\U00010f51\U00010f55\U00010fc5\U00010fcc\U0001105b\U00011066\U000111e1\U000111f5\U0001173a\U0001173c"
    "\U000118ea\U000118f3\U00011c5a\U00011c6d\U00011fc0\U00011fd5\U00012400\U0001246f\U00016b5b\U00016b62\U00016e80"
    "\U00016e97\U0001d2e0\U0001d2f4\U0001d360\U0001d379\U0001e8c7\U0001e8d0\U0001ec71\U0001ecac\U0001ecad\U0001ecb0"
    "\U0001ecb1\U0001ecb5\U0001ed01\U0001ed2e\U0001ed2f\U0001ed3e\U0001f10b\U0001f10d\U00020001\U00020002\U00020064"
    "\U00020065\U000200e2\U000200e3\U00020121\U00020122\U0002092a\U0002092b\U00020983\U00020984\U0002098c\U0002098d"
    "\U0002099c\U0002099d\U00020aea\U00020aeb\U00020afd\U00020afe\U00020b19\U00020b1a\U00022390\U00022391\U00022998"
    "\U00022999\U00023b1b\U00023b1c\U0002626d\U0002626e\U0002f890\U0002f891"
)
"""The same for numerals that are no digits, such as fractions."""


def _value_of(letter):
    """Return the value of a decimal digit, or a number above 9 for any other character."""
    if letter < "\u0660":
        return (ord(letter) - 48) % 0x660
    return ord(letter) - ord(_ZEROS[bisect_right(_ZEROS, letter) - 1])


def is_decimal(letter):
    return _value_of(letter) < 10


def is_digit(letter):
    return is_decimal(letter) or (letter > "\x7f" and bisect_right(_OTHER_DIGITS, letter) % 2 == 1)


def is_numeric(letter):
    return is_digit(letter) or (letter > "\x7f" and bisect_right(_OTHER_NUMERALS, letter) % 2 == 1)


def to_ascii(text):
    """Return a number with the digits and the white space of ASCII, or the text itself if it has other characters."""
    letters = []
    for letter in text:
        if letter < "\x80":
            letters.append(letter)
        elif letter.isspace():
            letters.append(" ")
        elif is_decimal(letter):
            letters.append(str(_value_of(letter)))
        else:
            return text
    return "".join(letters)
